import { expect, test } from "vitest";
import { endingWords } from "../../../node/cli/end.ts";
import { buildProgram } from "../../../node/cli/main.ts";
import { GROUPS, overview } from "../../../node/cli/overview.ts";
import { startTestDaemon } from "../api/test-daemon.ts";
import { runSojourn } from "./run-sojourn.ts";

test("the overview has every command once, in lines of at most 80 columns", async () => {
  const defined = (await buildProgram()).commands.map((command) => command.name());
  const listed = GROUPS.flatMap(({ commands }) => Object.keys(commands));
  expect(listed.toSorted()).toEqual([...defined, "help"].toSorted());
  expect(
    overview({ all: true })
      .split("\n")
      .filter((line) => line.length > 80),
  ).toEqual([]);
  expect((await runSojourn(["help", "--all"])).stdout).toBe(overview({ all: true }));
  expect((await runSojourn(["help", "stop"])).stdout).toMatch(/^Usage: sojourn stop/);
});

test("the first page of the help leaves out the commands for debugging, and says where they are", async () => {
  const { stdout } = await runSojourn(["--help"]);
  const all = GROUPS.flatMap(({ commands }) => Object.keys(commands));
  expect(all.filter((name) => !stdout.includes(`\n  ${name} `))).toEqual(["members", "verify", "nbd-serve"]);
  expect(stdout).toContain("`sojourn help --all`");
});

test.each([
  ["snapshot", "sojourn backup"],
  ["rename", "sojourn set VM --name"],
  ["replicate", "sojourn protect"],
  ["failover", "sojourn recover VM --adopt"],
])("`sojourn %s` leads to `%s`", async (typed, command) => {
  const { code, stderr } = await runSojourn([typed, "web"]);
  expect(code).toBe(2);
  expect(stderr).toContain(command);
  expect(stderr).not.toContain("Did you mean");
});

test.each([
  ["migration web", "cancel", { domain: "web" }],
  ["replication web beta", "unprotect", { domain: "web", host: "beta" }],
  ["failover web", "unguard", { domain: "web" }],
  ["bandwidth web", "bandwidth", { domain: "web" }],
  ["try web", "try-every", { domain: "web" }],
  ["allow beta", "disallow", { host: "beta" }],
  ["invitation all", "withdraw", {}],
  ["token ci", "token-remove", { name: "ci" }],
  ["session all", "session-end", {}],
])("`sojourn end %s` calls `%s`, and fails if that fails", async (words, method, params) => {
  const calls: unknown[] = [];
  await using daemon = await startTestDaemon({
    [method]: async (given: unknown) => {
      calls.push(given);
      throw new Error("the call has arrived");
    },
  });
  const { code, stderr } = await runSojourn(["end", ...words.split(" "), "--address", daemon.socketPath]);
  expect(calls, stderr).toMatchObject([params]);
  expect(code).toBe(1);
});

test("`sojourn end` names what it can end, and takes no name for an option", () => {
  expect(() => endingWords("web", [], {})).toThrow(/it can end: migration, .*sojourn stop VM/);
  expect(() => endingWords("replication", [], {})).toThrow("replication VM [HOST]");
  expect(() => endingWords("failover", ["web", "db"], {})).toThrow("failover VM");
  expect(endingWords("drain", ["--force"], { json: true })).toEqual(["undrain", "--json", "--", "--force"]);
  expect(endingWords("setup", [], {})).toEqual(["setup", "--undo"]);
});
