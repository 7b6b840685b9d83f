/**
 * Tests from where `sojourn join` gets its token and which daemon it asks, and how `sojourn invite` lists and
 * withdraws tokens.
 */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readdir, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { afterEach, beforeEach, expect, test } from "vitest";
import { formatToken, parseToken } from "../../../node/control/cluster/token.ts";
import { environmentOf } from "../../../testnet/harness/executable.ts";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";
import { hostInfo } from "../api/samples.ts";
import { startTestDaemon, type TestDaemon } from "../api/test-daemon.ts";
import { EXECUTABLE, type Outcome, runSojourn } from "./run-sojourn.ts";

const TOKEN = formatToken({
  cluster: "ab".repeat(32),
  inviter: "12D3KooWNvSZnPi3RrhrTwEY4LuuBeB6K6facKUCJcyWG1aoDd2p",
  expiresAtMs: 1_900_000_000_000,
  addresses: ["/ip4/192.0.2.1/tcp/4701"],
  secret: new Uint8Array(32).fill(7),
});
const BROKEN_TOKEN = `“${TOKEN.replace(/.{60}/g, "$&\r\n ")}”\n`;
const HAS_SCRIPT = isInstalled("script");

let folder: string;
beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sojourn-token-"));
});
afterEach(() => rm(folder, { recursive: true, force: true }));

type Joined = TestDaemon & { tokens: string[] };

async function daemonThatJoins(): Promise<Joined> {
  const tokens: string[] = [];
  const daemon = await startTestDaemon({
    join: ({ token }) => {
      tokens.push(token);
      return { cluster: "c", host: "h", hostName: "beta", members: 2 };
    },
  });
  return Object.assign(daemon, { tokens });
}

function environment(extra: Record<string, string>): Record<string, string> {
  return { ...environmentOf(), SOJOURN_DATA: join(folder, "data"), ...extra };
}

async function joinWithInput(
  args: readonly string[],
  input: string | Buffer,
  env: Record<string, string>,
): Promise<Outcome> {
  const child = spawn(process.execPath, [EXECUTABLE, "join", ...args], { env: environment(env) });
  child.stdin.on("error", () => undefined).end(input);
  const [stdout, stderr, [code]] = await Promise.all([
    text(child.stdout),
    text(child.stderr),
    once(child, "close") as Promise<[number | null]>,
  ]);
  return { code, stdout, stderr };
}

test("`join --open-ports` does not join by a running daemon that would leave the ports closed", async () => {
  await using daemon = await startTestDaemon({ info: () => ({ ...hostInfo, dataDir: folder }) });
  const { code, stderr } = await runSojourn(["join", TOKEN, "--open-ports"], daemon);
  expect({ code, stderr }).toEqual({ code: 2, stderr: expect.stringContaining('"openPorts": true') });
});

test("`join` by a running daemon refuses the options that differ from its settings, and only those", async () => {
  const info = () => ({ ...hostInfo, dataDir: folder });
  await using daemon = await startTestDaemon({ info });
  const same = ["--name", hostInfo.hostName, "--listen", "0.0.0.0:4701"];
  const other = ["--announce", "/dns4/a.example.org/tcp/4701", "--data-listen", "0.0.0.0:4802"];
  const { code, stderr } = await runSojourn(["join", TOKEN, ...same, ...other], daemon);
  expect(code).toBe(2);
  expect(stderr).toContain("so --announce, --data-listen come too late");
  expect(stderr).toContain(
    'write "control": { "announce": "/dns4/a.example.org/tcp/4701" }, "data": { "listen": "0.0.0.0:4802" } into',
  );
  expect((await runSojourn(["join", TOKEN, ...same], daemon)).stderr).not.toContain("too late");
});

test("`join -` reads the token from standard input, even if a mail program or an editor has changed it", async () => {
  await using daemon = await daemonThatJoins();
  const inputs = [
    `${TOKEN}\n`,
    BROKEN_TOKEN,
    `\uFEFF"${TOKEN}"\r\n`,
    Buffer.from(`\uFEFF${TOKEN}\r\n`, "utf16le"),
  ];
  for (const input of inputs) {
    const { code, stderr } = await joinWithInput(["-"], input, { SOJOURN_ADDR: daemon.socketPath });
    expect({ code, stderr }).toEqual({ code: 0, stderr: "" });
  }
  expect(daemon.tokens.map(parseToken)).toEqual(inputs.map(() => parseToken(TOKEN)));
});

test("`join` says what is wrong if standard input is empty, too long or no token, or if `-` is missing", async () => {
  for (const [args, input, complaint] of [
    [["-"], "", "standard input is empty"],
    [["-"], "x".repeat(100_000), "too long to be a token"],
    [["-"], "hello", "TOKEN_INVALID"],
    [[], TOKEN, "missing required argument 'token'"],
  ] as const) {
    const { code, stderr } = await joinWithInput(args, input, {});
    expect({ code, stderr }).toEqual({ code: 2, stderr: expect.stringContaining(complaint) });
  }
  expect(await readdir(folder)).toEqual([]);
});

test.skipIf(!HAS_SCRIPT)("`join` on a terminal asks for the token, and does not show it", async () => {
  await using daemon = await daemonThatJoins();
  const command = `'${process.execPath}' '${EXECUTABLE}' join`;
  const env = environment({ SOJOURN_ADDR: daemon.socketPath, SHELL: "/bin/sh" });
  const terminal = spawn("script", ["-qec", command, "/dev/null"], { env });
  let shown = "";
  for await (const chunk of terminal.stdout) {
    const hadAsked = shown.includes("it is not shown");
    shown += String(chunk);
    if (!hadAsked && shown.includes("it is not shown")) terminal.stdin.write(BROKEN_TOKEN);
  }
  expect(shown).toContain("beta (h)");
  expect(shown).not.toContain(TOKEN.slice(0, 20));
  expect(daemon.tokens.map(parseToken)).toEqual([parseToken(TOKEN)]);
});

test("`join` asks the daemon at SOJOURN_ADDR, unless the command line names a data folder", async () => {
  await using daemon = await daemonThatJoins();
  const env = { SOJOURN_ADDR: daemon.socketPath };
  expect((await joinWithInput(["sojourn", "join", TOKEN], "", env)).code).toBe(0);
  expect(daemon.tokens.map(parseToken)).toEqual([parseToken(TOKEN)]);
  // No daemon runs for this folder, so the command must check the token itself. It must not ask the daemon in
  // SOJOURN_ADDR.
  const other = await joinWithInput(["short", "--data-dir", join(folder, "other")], "", env);
  expect(other).toMatchObject({ code: 2, stderr: expect.stringContaining("TOKEN_INVALID") });
  expect(daemon.tokens).toHaveLength(1);
  // SOJOURN_ADDR names a socket that does not exist. The command must then ask the daemon of the data folder.
  const nowhere = { SOJOURN_ADDR: join(folder, "none.sock"), SOJOURN_DATA: join(daemon.folder, "run") };
  expect((await joinWithInput([TOKEN], "", nowhere)).code).toBe(0);
  expect(daemon.tokens).toHaveLength(2);
});

test("`invite` lists invitations and withdraws one by its id, and takes no other option with these", async () => {
  const withdrawn: string[] = [];
  const row = {
    id: "0123456789abcdef",
    madeBy: "ada",
    usesLeft: 2,
    madeAt: "2026-01-02T03:04:05.678Z",
    expiresAt: "2026-01-02T04:04:05.678Z",
  };
  await using daemon = await startTestDaemon({
    invitations: () => [row, { id: "old", expiresAt: row.expiresAt, usesLeft: 1 }],
    withdraw: ({ invitation }) => {
      withdrawn.push(invitation);
      return { withdrawn: 1 };
    },
  });
  const { stdout } = await runSojourn(["invite", "--list"], daemon);
  expect(stdout).toMatch(/0123456789abcdef +ada +2026-01-02T03:\S+ +2026-01-02T04:\S+ +2\n/);
  expect(stdout).toMatch(/old +- +- +2026/);
  expect((await runSojourn(["invite", "--withdraw", row.id], daemon)).stdout).toBe(
    "1 invitation withdrawn\n",
  );
  expect(withdrawn).toEqual([row.id]);
  expect((await runSojourn(["invite", "--list", "--uses", "2"], daemon)).code).toBe(2);
});
