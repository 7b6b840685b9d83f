/**
 * Tests `sojourn operator-key` and `revoke --operator-key`: the daemon must get signed statements only, never the
 * key.
 */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm, stat, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { afterEach, beforeEach, expect, test } from "vitest";
import type { MemberRow } from "../../../node/contract/api.ts";
import { statementCrypto } from "../../../node/transport/signing.ts";
import { openOperatorStatement } from "../../../protocol/members/operator.ts";
import { environmentOf } from "../../../testnet/harness/executable.ts";
import { startTestDaemon } from "../api/test-daemon.ts";
import { EXECUTABLE } from "./run-sojourn.ts";

const CLUSTER = "ab".repeat(32);
const BETA = "12D3KooWBetaBetaBeta";
const row = { self: false, addresses: [], seenBy: "alpha", ageSeconds: 0 };
const members: MemberRow[] = [
  { ...row, host: "A", hostName: "alpha", self: true, state: "alive" },
  { ...row, host: BETA, hostName: "beta", state: "dead" },
  { ...row, host: "X", hostName: "gone", state: "revoked" },
  { ...row, host: `${BETA.slice(0, 14)}Former`, hostName: "beta", state: "revoked" },
];

let folder: string;
beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sojourn-operator-"));
});
afterEach(() => rm(folder, { recursive: true, force: true }));

async function sojourn(args: readonly string[], passphrase: string, socketPath: string) {
  const env = { ...environmentOf(), SOJOURN_ADDR: socketPath };
  const child = spawn(process.execPath, [EXECUTABLE, ...args], { env });
  child.stdin.on("error", () => undefined).end(`${passphrase}\n`);
  const [stdout, stderr, [code]] = await Promise.all([
    text(child.stdout),
    text(child.stderr),
    once(child, "close") as Promise<[number | null]>,
  ]);
  return { code, stdout, stderr };
}

function read(statement: string | undefined) {
  return openOperatorStatement(Buffer.from(statement ?? "", "base64"), statementCrypto);
}

test("`operator-key` writes an encrypted key, allows the present members with it, and signs later changes", async () => {
  const said: string[][] = [];
  const nobody = { cluster: CLUSTER, waiting: [], unaware: [] };
  await using daemon = await startTestDaemon({
    members: () => members,
    operator: () => nobody,
    operate: ({ key, statements }) => {
      said.push(statements);
      return { ...nobody, key };
    },
    admitted: () => [],
    revoke: ({ signed = [] }) => {
      said.push(signed);
      return { host: "B", hostName: "beta", members: 1, domains: [] };
    },
  });
  const file = join(folder, "operator.pem");
  const made = await sojourn(["operator-key", file], "tulip", daemon.socketPath);
  expect(made).toMatchObject({ code: 0, stdout: expect.stringContaining("it alone admits and revokes") });
  expect((await stat(file)).mode & 0o777).toBe(0o600);
  expect(await readFile(file, "utf8")).toMatch(/^-----BEGIN ENCRYPTED PRIVATE KEY-----/);
  const allowed = read(said[0]![0]);
  expect(allowed).toMatchObject({ kind: "allow", cluster: CLUSTER, hosts: [BETA, "A"] });
  const wrong = await sojourn(["operator-key", file, "--allow", "C"], "rose", daemon.socketPath);
  expect(wrong).toMatchObject({ code: 2, stderr: expect.stringContaining("the passphrase is wrong") });
  await sojourn(["operator-key", file, "--allow", "C"], "tulip", daemon.socketPath);
  expect(read(said[1]![0])).toEqual({ ...allowed, hosts: ["C"] });
  for (const query of [BETA.slice(0, 14), "beta"]) {
    await sojourn(["revoke", query, "--operator-key", file], "tulip", daemon.socketPath);
    expect(said.at(-1)!.map(read)).toEqual([{ ...allowed, kind: "revoke", hosts: [BETA] }]);
  }
  const notes = join(folder, "notes.txt");
  await writeFile(notes, "hello");
  const none = await sojourn(["operator-key", notes], "", daemon.socketPath);
  expect(none).toMatchObject({ code: 2, stderr: expect.stringContaining("not a private key in PEM form") });
});
