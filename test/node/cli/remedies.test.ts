/** Checks every command that a message tells the user to type: the command and its options must exist. */

import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { beforeAll, expect, test } from "vitest";
import { runSojourn } from "./run-sojourn.ts";

const ROOT = join(import.meta.dirname, "..", "..", "..");
/**
 * Finds commands between backticks, also within the text of a template. `sojourn --version` does not match, because
 * it names no command.
 */
const TYPED = /\\?`sojourn ([a-z][a-z-]*)([^`\\\n]*)/g;

type Advice = { where: string; command: string; options: readonly string[] };

function adviceIn(where: string, text: string): Advice[] {
  return text
    .matchAll(TYPED)
    .map(([, command, rest]) => ({
      where,
      command: command!,
      options: rest!
        .matchAll(/--[a-z][a-z-]*/g)
        .map(([option]) => option)
        .toArray(),
    }))
    .toArray();
}

function textsOf(folder: string): [path: string, text: string][] {
  return readdirSync(join(ROOT, folder), { recursive: true, encoding: "utf8" })
    .filter((path) => /\.(ts|md)$/.test(path))
    .map((path) => [join(folder, path), readFileSync(join(ROOT, folder, path), "utf8")]);
}

const texts = [
  ...["node", "storage", "protocol", "testnet", "docs"].flatMap(textsOf),
  ["README.md", readFileSync(join(ROOT, "README.md"), "utf8")] as const,
];
const advice = texts.flatMap(([path, text]) => adviceIn(path, text));

let commands: Set<string>;
beforeAll(async () => {
  const { stdout } = await runSojourn(["help", "--all"]);
  commands = new Set([...stdout.matchAll(/^ {2}([a-z][a-z-]+)(?:\|| )/gm)].map((match) => match[1]!));
});

test("the search for commands in messages finds one that does not exist, and its options", () => {
  const [found] = adviceIn("here", "run \\`sojourn mend --all\\` first");
  expect(found).toEqual({ where: "here", command: "mend", options: ["--all"] });
});

test("the commands in getting-started.md can be pasted as they are, and are those that CI runs", () => {
  const script = readFileSync(join(ROOT, "testnet/labs/install/quick-start.sh"), "utf8");
  const [, session] = /^# ---- session\n(.*)^# ---- end$/ms.exec(script)!;
  expect(readFileSync(join(ROOT, "docs/getting-started.md"), "utf8")).toContain(
    `\n\`\`\`sh\n${session}\`\`\`\n`,
  );
  for (const [, name] of session!.matchAll(/\$\{?(\w+)/g)) {
    if (name !== "1")
      expect(session, `$${name} is made in it`).toMatch(new RegExp(`^(?:export )?${name}=`, "m"));
  }
});

test("a message or a page that makes a domain of an image names the hypervisor, because a host may have several", () => {
  const ofImages = advice.filter(
    ({ command, options }) => command === "create" && options.includes("--image"),
  );
  expect(ofImages.length).toBeGreaterThan(2);
  expect(ofImages.filter(({ options }) => !options.includes("--hypervisor"))).toEqual([]);
});

test("messages and pages spell an ending as `sojourn end`", () => {
  const endings = ["--off", "--no-failover", "--withdraw", "--end"];
  const other = advice.filter(
    ({ where, options }) => /^(?:node|docs)\//.test(where) && options.some((each) => endings.includes(each)),
  );
  expect(other).toEqual([]);
});

test("every command that a message or a page names exists", () => {
  expect(advice.length).toBeGreaterThan(30);
  const wrong = advice.filter(({ command }) => !commands.has(command));
  expect(wrong.map(({ where, command }) => `${where}: sojourn ${command}`)).toEqual([]);
});

test("every option that a message or a page names exists for its command", async () => {
  const named = Map.groupBy(
    advice.filter(({ options }) => options.length > 0),
    ({ command }) => command,
  );
  expect(named.size).toBeGreaterThan(0);
  for (const [command, all] of named) {
    const { stdout } = await runSojourn([command, "--help"]);
    for (const { where, options } of all) {
      for (const option of options)
        expect(stdout, `${where}: sojourn ${command} ${option}`).toContain(option);
    }
  }
});
