/** Tests what the commands about the cluster, and about the owners of domains, print for people. */

import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { chown, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { expect, test } from "vitest";
import type { CustodyReport, MemberRow, RecoverReport } from "../../../node/contract/api.ts";
import { environmentOf } from "../../../testnet/harness/executable.ts";
import { hostInfo } from "../api/samples.ts";
import { startTestDaemon } from "../api/test-daemon.ts";
import { EXECUTABLE, runSojourn, spawnSojourn } from "./run-sojourn.ts";

const member: MemberRow = {
  host: "12D3KooWAlpha",
  hostName: "alpha",
  self: true,
  state: "alive",
  addresses: ["/ip4/10.0.0.5/tcp/4701"],
  domains: 1,
  freeBytes: 2 ** 30,
  seenBy: "alpha",
  ageSeconds: 0,
};
const other = { host: "12D3KooWBeta", hostName: "beta", self: false, addresses: [] };

test("`members` shows who suspects a host, which domain is disputed, and why a host was revoked", async () => {
  const members: MemberRow[] = [
    { ...member, conflicts: ["web"] },
    { ...member, ...other, state: "suspect", stateSeconds: 3, accusers: ["gamma"], ageSeconds: 7 },
    {
      ...member,
      ...other,
      hostName: "delta",
      state: "revoked",
      revoked: { byName: "alpha", reason: "stolen" },
    },
  ];
  await using daemon = await startTestDaemon({ members: () => members });
  const { stdout } = await runSojourn(["members"], daemon);
  expect(stdout).toContain("alive; CONFLICT about web");
  expect(stdout).toMatch(/beta +suspect for 3 s, says gamma .* alpha, 7 s ago/);
  expect(stdout).toMatch(/delta +revoked by alpha: stolen/);
});

test("`invite` warns if its token can be used on this machine only", async () => {
  const token = { token: "T", cluster: "c", host: "h", expiresAt: "2026-01-02T03:04:05.678Z", uses: 1 };
  for (const isLocal of [false, true]) {
    await using daemon = await startTestDaemon({ invite: () => ({ ...token, isLocal }) });
    const { stdout, stderr } = await runSojourn(["invite"], daemon);
    expect(stdout).toBe("T\n");
    expect(stderr.includes("Only hosts on this machine")).toBe(isLocal);
  }
  const unplugged = { ...token, isLocal: true, isUnplugged: true } as const;
  await using daemon = await startTestDaemon({ invite: () => unplugged });
  expect((await runSojourn(["invite"], daemon)).stderr).toContain("this host has no network address now");
});

test("`invite` warns if no host of another site can use its token", async () => {
  const token = { token: "T", cluster: "c", host: "h", expiresAt: "2026-01-02T03:04:05.678Z", uses: 1 };
  await using daemon = await startTestDaemon({
    invite: () => ({ ...token, isLocal: false, isPrivate: true }),
  });
  const { stdout, stderr } = await runSojourn(["invite"], daemon);
  expect({ stdout, stderr }).toEqual({
    stdout: "T\n",
    stderr: expect.stringContaining("forward TCP 4701 and 4702"),
  });
});

test("`watch` names the host that reports, and prints a line for each change until it is interrupted", async () => {
  await using daemon = await startTestDaemon({
    info: () => hostInfo,
    watch: async (_, { emit, signal }) => {
      const at = "2026-01-02T03:04:05.678Z";
      emit({ kind: "member", at, host: "b", hostName: "beta", from: "alive", to: "suspect" });
      emit({
        kind: "migration",
        at,
        domain: "id-1",
        name: "web",
        fromName: "alpha",
        toName: "beta",
        state: "running",
        phase: "pre-copy",
      });
      emit({
        kind: "domain",
        at,
        domain: "id-1",
        name: "web",
        host: "b",
        hostName: "beta",
        generation: 4,
        state: "running",
        conflict: ["gamma"],
      });
      await new Promise((resolve) => signal.addEventListener("abort", resolve, { once: true }));
      return { ended: true };
    },
  });
  const child = spawnSojourn(["watch"], daemon);
  let said = "";
  for await (const chunk of child.stdout) {
    said += String(chunk);
    if (said.includes("CONFLICT")) child.kill("SIGKILL");
  }
  expect(said).toBe(
    "as alpha hears of it:\n" +
      "03:04:05.678  host beta is suspect (was alive)\n" +
      "03:04:05.678  migration of web from alpha to beta: pre-copy\n" +
      "03:04:05.678  VM web is running on beta, generation 4; CONFLICT: gamma claim it, too\n",
  );
});

test("`recover` prints what it found, did and advises, and exits with 4 if the domain's place is unknown", async () => {
  const report: RecoverReport = {
    domain: "id-1",
    name: "web",
    found: ["alpha: no guest"],
    did: [],
    where: "unknown",
    decision: "wait",
    advice: "beta may be running it",
  };
  await using daemon = await startTestDaemon({ recover: () => report });
  const { code, stdout } = await runSojourn(["recover", "web"], daemon);
  expect(code).toBe(4);
  expect(stdout).toBe(
    "found  alpha: no guest\ndid    nothing\nnow    web is unknown\n       beta may be running it\n",
  );
  const { code: usage } = await runSojourn(["recover", "web", "--adopt"], daemon);
  expect(usage).toBe(2);
});

const custody: CustodyReport = {
  domain: "id-1",
  name: "web",
  seenBy: "alpha",
  ageSeconds: 0,
  unreached: "beta",
  certificates: [
    {
      domain: "id-1",
      kind: "adopted",
      generation: 4,
      from: "A",
      to: "B",
      fromName: "alpha",
      toName: "beta",
      previous: "none",
      digest: "unknown",
      timeMs: 0,
      word: "{}",
      signedBy: ["beta"],
    },
  ],
  problems: [],
  incomplete: [],
  gaps: [4],
  cutOff: [2, 3],
};

test("`history --verify` names what makes a chain of custody invalid, and what does not", async () => {
  const answers = [custody, { ...custody, problems: ["generation 4: the signature is not B's"] }];
  await using daemon = await startTestDaemon({ custody: () => answers.shift()! });
  const sound = await runSojourn(["history", "web", "--verify"], daemon);
  expect(sound.code).toBe(0);
  expect(sound.stdout).toContain("sound from generation 4 on");
  expect(sound.stdout).toContain("the history before generation 4 cannot be verified\n");
  expect(sound.stdout).toContain("cut off by an adoption: generation 2, 3\n");
  expect(sound.stdout).toContain("beta, the VM's host, does not answer");
  const broken = await runSojourn(["history", "web", "--verify"], daemon);
  expect(broken.code).toBe(1);
  expect(broken.stdout).toContain("NOT SOUND: generation 4: the signature is not B's\n");
  expect(broken.stdout).not.toContain("sound from");
});

test("`history --chain` needs no daemon, and says what is wrong with the file", async () => {
  const folder = await mkdtemp(join(tmpdir(), "sojourn-chain-"));
  const file = join(folder, "chain.json");
  const daemonless = { socketPath: "/nowhere/api.sock" };
  try {
    for (const [text, complaint] of [
      ["no JSON", "is not JSON"],
      ['{"certificates":[]}', "is not what `history VM --verify --json` prints: certificates"],
      [
        JSON.stringify({ ...custody, certificates: [{ ...custody.certificates[0], generation: "4" }] }),
        "generation",
      ],
    ] as const) {
      await writeFile(file, text);
      const { code, stderr } = await runSojourn(["history", "--chain", file], daemonless);
      expect({ code, stderr }).toEqual({ code: 2, stderr: expect.stringContaining(complaint) });
    }
    await writeFile(file, JSON.stringify(custody));
    const unsigned = await runSojourn(["history", "--chain", file], daemonless);
    expect(unsigned.code).toBe(1);
    expect(unsigned.stdout).toContain("NOT SOUND: generation 4: B has not signed it");
    const both = await runSojourn(["history", "web", "--chain", file], daemonless);
    expect(both.code).toBe(2);
  } finally {
    await rm(folder, { recursive: true });
  }
});

test('`migrate` prints "connecting" before the first connection, and "link down" only after one', async () => {
  const progress = {
    migration: "m-77",
    fromName: "alpha",
    toName: "beta",
    phase: "negotiating",
    iteration: 0,
    sentBytes: 0,
    memoryBytes: 0,
    rateBytesPerSecond: 0,
    dirtyRateBytesPerSecond: 0,
    remainingBlocks: 0,
    connected: false,
  };
  await using daemon = await startTestDaemon({
    migrate: async (_, { emit }) => {
      emit(progress);
      emit({ ...progress, connected: true });
      emit({ ...progress, phase: "pre-copy", sentBytes: 4096, connected: false });
      throw new Error("enough");
    },
  });
  const { stderr } = await runSojourn(["migrate", "web", "beta"], daemon);
  expect(stderr).toMatch(
    /: connecting to the peer\n.*: finding out what to send\n.*link down, waiting for the peer\n/,
  );
});

/** The capability lets that user reach the program, also in a folder that only root may enter. */
const AS_NAMELESS = [
  "--reuid=4242",
  "--regid=4242",
  "--clear-groups",
  "--inh-caps=+dac_override",
  "--ambient-caps=+dac_override",
  process.execPath,
];
const mayBeNameless = spawnSync("setpriv", [...AS_NAMELESS, "-v"]).status === 0;

test.skipIf(!mayBeNameless)("a user who has a number and no name can use every command", async () => {
  const asked: unknown[] = [];
  await using daemon = await startTestDaemon({
    recover: (params) => {
      asked.push(params);
      return { domain: "d", name: "web", found: [], did: [], decision: "nothing", where: "alpha" };
    },
  });
  for (const path of [daemon.folder, dirname(daemon.socketPath), daemon.socketPath])
    await chown(path, 4242, 4242);
  const args = ["recover", "web", "--adopt", "--reason", "it is off"];
  const { HOME: _, ...env } = environmentOf();
  const child = spawn("setpriv", [...AS_NAMELESS, EXECUTABLE, ...args], {
    stdio: "ignore",
    env: { ...env, SOJOURN_ADDR: daemon.socketPath },
  });
  expect(await once(child, "exit")).toEqual([0, null]);
  expect(asked).toMatchObject([{ adopt: { reason: "it is off" } }]);
});
