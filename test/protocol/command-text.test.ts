import { spawnSync } from "node:child_process";
import { describe, expect, test } from "vitest";
import { commandLine, shellWord, toType } from "../../protocol/command-text.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";

test("ordinary names and paths stand in a command line without quotes", () => {
  for (const word of [
    "web",
    "web-1.example.org",
    "/dev/vg0/web_root",
    "büro",
    "東京",
    "10MiB",
    "a=b,c:d@e+f%",
  ])
    expect(shellWord(word)).toBe(word);
  expect(toType`sojourn migrate ${"web"} ${"beta"}`).toBe("`sojourn migrate web beta`");
  expect(commandLine`dmsetup remove ${["a", "b c"]}`).toBe("dmsetup remove a 'b c'");
});

/** Names that another host can choose, and paths that a user can. */
const STRANGE = [
  "$(touch run)",
  "`touch run`",
  "a;touch run",
  "a b",
  "it's",
  "=ls",
  "~",
  "*",
  "",
  "back\\slash'`",
  "two\nlines",
  "\u202etxt\u200b",
  "東京\u3000一号",
  "!!",
];

describe.each(["bash", "zsh", "dash"])("%s", (shell) => {
  const isThere = isInstalled(shell);

  test.skipIf(!isThere)("reads each value of a command line as one word, as it was", () => {
    // Only newer versions of dash know the quotes $'…'.
    const words = STRANGE.filter((word) => shell !== "dash" || !shellWord(word).startsWith("$"));
    const env = { ...process.env, LC_ALL: "C.UTF-8" };
    const { stdout } = spawnSync(shell, ["-c", commandLine`printf '%s\\0' ${words}`], {
      encoding: "utf8",
      env,
    });
    expect(stdout.split("\0").slice(0, -1)).toEqual(words);
  });
});

test("no value can end a command in the text around it, or hide in it", () => {
  for (const word of STRANGE) expect(toType`sojourn revoke ${word}`, word).toMatch(/^`[^`\p{C}\p{Zl}]*`$/u);
});

test("a name that begins with a dash is not taken for an option", () => {
  expect(commandLine`sojourn revoke ${"--force"}`).toBe("sojourn revoke -- --force");
});
