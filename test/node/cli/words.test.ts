/** Tests commands that people type who are used to `xl`, `virsh`, `docker` or `consul`. */

import { spawnSync } from "node:child_process";
import { describe, expect, test } from "vitest";
import { completionScript } from "../../../node/cli/completion.ts";
import { SETTING_KEYS } from "../../../node/cli/create.ts";
import { arrange } from "../../../node/cli/early-options.ts";
import { formatFittingTable } from "../../../node/cli/fitting-table.ts";
import { buildProgram } from "../../../node/cli/main.ts";
import type { Column } from "../../../node/cli/output.ts";
import { DOMAIN_SETTINGS } from "../../../node/package/docs/build.ts";
import { domainRow, hostInfo, hostRows } from "../api/samples.ts";
import { startTestDaemon } from "../api/test-daemon.ts";
import { runSojourn } from "./run-sojourn.ts";

describe("for users of xl, virsh, docker or consul", () => {
  const words = ["shutdown", "nodes", "ps", "info", "version", "reboot", "console", "logs", "status"];
  test.each(words)("the command `%s` exists, and is loaded without most of the others", async (word) => {
    const { commands } = await buildProgram([word]);
    expect(commands.flatMap((command) => [command.name(), ...command.aliases()])).toContain(word);
    expect(commands.length).toBeLessThan(10);
  });

  test("every command is found by its name and its aliases, and loaded without most of the others", async () => {
    const { commands } = await buildProgram();
    expect(commands.length).toBeGreaterThan(35);
    for (const name of commands.flatMap((command) => [command.name(), ...command.aliases()])) {
      if (name !== "completion") expect((await buildProgram([name])).commands.length, name).toBeLessThan(10);
    }
  });

  test("`rm`, which Sojourn does not have, is answered with the command that does the same", async () => {
    const { code, stderr } = await runSojourn(["rm", "web"]);
    expect(code).toBe(2);
    expect(stderr).toContain("sojourn destroy VM --purge");
    expect((await runSojourn(["evacuate"])).stderr).toContain("`sojourn drain --nearest` moves");
  });

  test("`info` with a domain, as in other tools, is answered with `sojourn show`", async () => {
    expect((await runSojourn(["info", "web"])).stderr).toContain("sojourn show VM");
  });

  test("a mistyped command is never corrected to one that takes something away for ever", async () => {
    for (const word of ["revok", "destry", "leav"]) {
      const { code, stderr } = await runSojourn([word, "web"]);
      expect(code).toBe(2);
      expect(stderr).not.toMatch(/revoke|destroy|leave/);
    }
    expect((await runSojourn(["migrte", "web"])).stderr).toContain("migrate");
  });
});

describe("if options stand before the command", () => {
  test("options before the command count as if they stood behind it", () => {
    expect(arrange(["--json", "list"])).toEqual(["list", "--json"]);
    expect(arrange(["--address", "/run/a.sock", "show", "web"])).toEqual([
      "show",
      "--address",
      "/run/a.sock",
      "web",
    ]);
    expect(arrange(["--address=/run/a.sock", "--format", "json", "list"])).toEqual([
      "list",
      "--address=/run/a.sock",
      "--json",
    ]);
  });

  test("a command line without options before its command stays as it is", () => {
    for (const args of [[], ["--help"], ["--version"], ["--json"], ["show", "--", "--format=json"]])
      expect(arrange(args)).toEqual(args);
  });

  test("`--format json` prints JSON, as `--json` does", async () => {
    await using daemon = await startTestDaemon({ list: () => [domainRow] });
    for (const args of [
      ["--json", "list"],
      ["list", "--format", "json"],
      ["list", "--format=json"],
    ])
      expect(JSON.parse((await runSojourn(args, daemon)).stdout)).toEqual([domainRow]);
  });
});

test("`list -q` and `hosts -q` print names alone, for scripts", async () => {
  await using daemon = await startTestDaemon({
    list: () => [domainRow, { ...domainRow, name: "archive" }],
    hosts: () => hostRows,
  });
  expect((await runSojourn(["list", "-q"], daemon)).stdout).toBe("archive\nweb\n");
  expect((await runSojourn(["hosts", "-q"], daemon)).stdout).toBe("alpha\nbeta\n");
});

test("`list --all` and `ps -a`, as users of virsh and docker type them, list all domains", async () => {
  const off = { ...domainRow, name: "archive", state: "shutoff" as const };
  await using daemon = await startTestDaemon({ list: () => [domainRow, off] });
  for (const args of [
    ["list", "--all", "--quiet"],
    ["ps", "-aq"],
  ])
    expect(await runSojourn(args, daemon)).toEqual({ code: 0, stderr: "", stdout: "archive\nweb\n" });
});

test("`version` works without a daemon, too", async () => {
  const alone = await runSojourn(["version"], { socketPath: "/nowhere/api.sock" });
  expect(alone).toMatchObject({
    code: 0,
    stdout: expect.stringMatching(/^sojourn \S+; no daemon answers\n$/),
  });
  await using daemon = await startTestDaemon({ info: () => hostInfo });
  expect((await runSojourn(["version"], daemon)).stdout).toContain(`daemon ${hostInfo.version}`);
});

test("`reboot` stops a domain, then starts the same one", async () => {
  const calls: string[] = [];
  const done = { domain: "id-1", name: "web" };
  await using daemon = await startTestDaemon({
    stop: ({ domain }) => {
      calls.push(`stop ${domain}`);
      return { ...done, state: "shutoff" };
    },
    start: ({ domain }) => {
      calls.push(`start ${domain}`);
      return { ...done, state: "running" };
    },
  });
  const { stdout } = await runSojourn(["reboot", "web"], daemon);
  expect(calls).toEqual(["stop web", "start id-1"]);
  expect(stdout).toBe("rebooted web\n");
});

describe("if a terminal is narrow", () => {
  const columns: readonly Column<string>[] = [
    { title: "NAME", cell: (row) => row },
    { title: "LONG", rank: 1, cell: () => "x".repeat(20) },
    { title: "LONGER", rank: 2, cell: () => "x".repeat(40) },
  ];

  test("a table leaves out its least important columns, and names them", () => {
    expect(formatFittingTable(columns, ["web"], 60)).toBe(
      `NAME  LONG\nweb   ${"x".repeat(20)}\n(no room for LONGER: \`--json\` has all)\n`,
    );
    expect(formatFittingTable(columns, ["web"], 10)).toContain("(no room for LONGER, LONG:");
  });

  test("a table has a line for each value if its most important columns do not fit either", () => {
    const wide: Column<string>[] = [
      { title: "TO", cell: (row) => row },
      { title: "TIME", cell: () => "12 s (6 s to 24 s)" },
      { title: "MEMORY", rank: 1, cell: () => "-" },
      { title: "DOWNTIME", cell: () => "450 ms" },
    ];
    expect(formatFittingTable(wide, ["beta"], 30)).toBe(
      "TO beta\n  TIME      12 s (6 s to 24 s)\n  DOWNTIME  450 ms\n",
    );
  });

  test("a table that is written to a file keeps all its columns", () => {
    expect(formatFittingTable(columns, ["web"], undefined)).toContain("LONGER");
  });
});

test("`create --help` names every setting that `--config` takes", () => {
  for (const [kind, { shape }] of Object.entries(DOMAIN_SETTINGS))
    expect(SETTING_KEYS[kind as keyof typeof SETTING_KEYS].split(" ")).toEqual(Object.keys(shape));
});

describe("when a user presses Tab in bash", () => {
  /** Returns what bash suggests to complete the last of `words`. */
  async function completed(...words: string[]): Promise<string[]> {
    const script = `${completionScript(await buildProgram(), "bash")}
      sojourn() { if [ "$1" = list ]; then echo web; else echo beta; fi; }
      COMP_WORDS=(${words.map((word) => `'${word}'`).join(" ")}); COMP_CWORD=${words.length - 1}
      _sojourn; printf '%s\\n' "\${COMPREPLY[@]}"`;
    const { stdout, stderr } = spawnSync("bash", ["-c", script], { encoding: "utf8" });
    expect(stderr).toBe("");
    return stdout.trim().split("\n");
  }

  test("the completion suggests commands, options, domains and hosts", async () => {
    expect(await completed("sojourn", "mig")).toEqual(["migrate"]);
    expect(await completed("sojourn", "migrate", "--band")).toEqual(["--bandwidth"]);
    expect(await completed("sojourn", "migrate", "")).toEqual(["web"]);
    expect(await completed("sojourn", "migrate", "web", "")).toEqual(["beta"]);
  });
});
