/** Tests the completion in real shells, with names that another host has chosen for a shell to run them. */

import { spawnSync } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { completionScript } from "../../../node/cli/completion.ts";
import { buildProgram } from "../../../node/cli/main.ts";
import { commandLine, shellWord } from "../../../protocol/command-text.ts";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";

/** The answers of `sojourn list` and `sojourn hosts` in this test. */
const NAMES = {
  list: ["web", "we$(echo run >&2)", "we;echo run >&2", "-we"],
  hosts: ["beta", "b`echo run >&2`", "büro", "b eta", "b*"],
};

let folder: string;
beforeAll(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-tab-"));
  const branches = Object.entries(NAMES).map(([verb, names]) => {
    return `${verb}) ${commandLine`printf '%s\\n' ${names}`} ;;\n`;
  });
  const program = `#!/bin/bash\ncase "$1" in\n${branches.join("")}esac\n`;
  writeFileSync(join(folder, "sojourn"), program, { mode: 0o755 });
});
afterAll(() => rmSync(folder, { recursive: true }));

/** For each shell, a script that prints what can follow, one word on each line. `SCRIPT` stands for the completion. */
const SHELLS = {
  bash: (words: readonly string[]) => `SCRIPT
    COMP_WORDS=(${words.map(shellWord).join(" ")}); COMP_CWORD=${words.length - 1}
    _sojourn; printf '%s\\n' "\${COMPREPLY[@]}"`,
  // Outside of zsh's editor there is no \`compadd\`, which chooses those that fit.
  zsh: (words: readonly string[]) => `compdef() { }; SCRIPT
    compadd() { if [[ $1 == -a ]]; then print -rl -- \${(P)2}; else shift; print -rl -- "$@"; fi }
    words=(${words.map(shellWord).join(" ")}); CURRENT=${words.length}
    _sojourn | while read -r each; do if [[ $each == "$words[-1]"* ]]; then print -r -- $each; fi; done`,
  fish: (words: readonly string[]) => `SCRIPT
    complete -C ${shellWord(words.join(" "))} | string replace -r '\\t.*' ''`,
} as const;

describe.each(["bash", "zsh", "fish"] as const)("when a user presses Tab in %s", (shell) => {
  const isThere = isInstalled(shell);

  async function completed(...words: string[]): Promise<string[]> {
    const script = SHELLS[shell](words).replace(
      "SCRIPT",
      completionScript(await buildProgram(), shell).replaceAll("$", "$$$$"),
    );
    const { stdout, stderr } = spawnSync(shell, ["-c", script], {
      encoding: "utf8",
      cwd: folder,
      env: { PATH: `${folder}:${process.env.PATH}`, LC_ALL: "C.UTF-8", HOME: folder },
    });
    expect(stderr).toBe("");
    return stdout.trim().split("\n").sort();
  }

  test.skipIf(!isThere)("the completion suggests commands, options, domains and hosts", async () => {
    expect(await completed("sojourn", "mig")).toEqual(["migrate"]);
    expect(await completed("sojourn", "migrate", "--band")).toEqual(["--bandwidth"]);
    expect(await completed("sojourn", "inspect", "w")).toEqual(["web"]);
    expect(await completed("sojourn", "migrate", "web", "be")).toEqual(["beta"]);
  });

  test.skipIf(!isThere)("names that a shell would run or expand are neither run nor suggested", async () => {
    expect(await completed("sojourn", "revoke", "")).toEqual(["beta", "büro"]);
    expect(await completed("sojourn", "start", "")).toEqual(["web"]);
  });
});
