/**
 * Tests joining, revoking and changing the secret between real networks, also after crashes and with hostile members.
 */

import { chmod, mkdir, readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { afterEach, expect, onTestFinished, test } from "vitest";
import { readClusterFile } from "../../../../node/control/cluster/cluster-file.ts";
import { ALL_INVITATIONS, invitationId } from "../../../../node/control/cluster/invitations.ts";
import { InviterDial } from "../../../../node/control/cluster/inviter-dial.ts";
import { encodeRequest, requestMembership } from "../../../../node/control/cluster/join.ts";
import { parseToken, type Token } from "../../../../node/control/cluster/token.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import {
  JOIN_PROTOCOL,
  MEMBERS_PROTOCOL,
  SECRETS_PROTOCOL,
} from "../../../../node/transport/cluster-keys.ts";
import type { Connection } from "../../../../node/transport/network.ts";
import { signStatement } from "../../../../node/transport/signing.ts";
import { encodeExchange } from "../../../../protocol/members/exchange.ts";
import type { SignedStatement } from "../../../../protocol/members/statement.ts";
import { until } from "../../../../testnet/harness/waiting.ts";
import { ClusterNode, changed } from "./hosts.ts";

const nodes: ClusterNode[] = [];
afterEach(async () => {
  ClusterNode.skewMs = 0;
  await Promise.all(nodes.splice(0).map((node) => node.remove()));
});

async function start(name: string): Promise<ClusterNode> {
  const node = await ClusterNode.start(name);
  nodes.push(node);
  return node;
}

async function founded(): Promise<ClusterNode> {
  const founder = await start("alpha");
  await founder.cluster.create(founder.described());
  return founder;
}

async function member(inviter: ClusterNode, name: string): Promise<ClusterNode> {
  const node = await start(name);
  await node.join(await inviter.invite());
  return node;
}

function dial(from: ClusterNode, to: ClusterNode): Promise<Connection> {
  return from.network.dial(to.network.addresses()[0]!);
}

function names(node: ClusterNode): string[] {
  return node.cluster
    .members()
    .map(({ name }) => name)
    .sort();
}

function closed(connection: Connection): Promise<unknown> {
  return new Promise((resolve) => connection.onClose(resolve));
}

test("a single-use token admits one host, and members compare their lists when they connect", async () => {
  const alpha = await founded();
  const token = await alpha.invite();
  const beta = await start("beta");
  await beta.join(token);
  expect(names(beta)).toEqual(["alpha", "beta"]);
  const late = await start("late");
  await expect(late.join(token)).rejects.toMatchObject({ code: "JOIN_REFUSED" });
  expect(late.cluster.id).toBeUndefined();
  const gamma = await member(beta, "gamma");
  expect(names(alpha)).toEqual(["alpha", "beta"]);
  // Alpha does not know yet that gamma is a member, so it refuses gamma's connection. When alpha has heard of gamma
  // from beta, it accepts the connection.
  await expect(dial(gamma, alpha)).rejects.toMatchObject({ code: "NETWORK_REFUSED" });
  await dial(beta, alpha);
  await changed(alpha, () => names(alpha).includes("gamma"));
  expect((await dial(gamma, alpha)).peer).toBe(alpha.id);
});

test("if two hosts use a single-use token at once, one of them becomes a member", async () => {
  const alpha = await founded();
  const token = await alpha.invite();
  const both = await Promise.all([start("one"), start("other")]);
  const outcomes = await Promise.allSettled(both.map((node) => node.join(token)));
  expect(outcomes.map(({ status }) => status).sort()).toEqual(["fulfilled", "rejected"]);
  expect(alpha.cluster.members()).toHaveLength(2);
});

test("a token's use is on the disk before the new host is answered, and an unused token expires", async () => {
  const alpha = await founded();
  await member(alpha, "beta");
  const kept = JSON.parse(await readFile(join(alpha.folder, "cluster.json"), "utf8")) as {
    invitations: object[];
  };
  expect(kept.invitations).toEqual([]);
  const token = await alpha.invite({ expiresMs: 10_000 });
  ClusterNode.skewMs = 12_000;
  const late = await start("late");
  await expect(late.join(token)).rejects.toMatchObject({ code: "JOIN_REFUSED" });
  expect(alpha.lines.some((line) => line.includes("unknown, expired or used-up key"))).toBe(true);
});

test("a withdrawn token admits no host, and the other tokens stay valid, also after a restart", async () => {
  const alpha = await founded();
  const [leaked, kept] = [await alpha.invite({ uses: 2, madeBy: "ada" }), await alpha.invite()];
  const rows = alpha.cluster.invitations();
  expect(rows).toMatchObject([{ madeBy: "ada", usesLeft: 2, madeAtMs: expect.any(Number) }, { usesLeft: 1 }]);
  const id = invitationId(rows[0]!);
  expect(await alpha.cluster.withdraw(id)).toBe(1);
  await expect(alpha.cluster.withdraw(id)).rejects.toMatchObject({ code: "USAGE" });
  const thief = await start("thief");
  await expect(thief.join(leaked)).rejects.toMatchObject({ code: "JOIN_REFUSED" });
  await (await start("beta")).join(kept);
  await alpha.invite({ uses: 3, madeBy: "ada" });
  await alpha.stop();
  const again = await ClusterNode.start("alpha", alpha.folder);
  nodes.push(again);
  expect(again.cluster.invitations()).toMatchObject([{ madeBy: "ada", usesLeft: 3 }]);
  expect(await again.cluster.withdraw(ALL_INVITATIONS)).toBe(1);
  expect(again.cluster.invitations()).toEqual([]);
  expect(names(again)).toEqual(["alpha", "beta"]);
});

test("a host that has only a token can join with it, and do nothing else", async () => {
  const alpha = await founded();
  const token = parseToken(await alpha.invite());
  const stranger = await start("stranger");
  stranger.keys.update({
    members: [alpha.id],
    addresses: [],
    revoked: [],
    secrets: [{ epoch: 1, othersEndAtMs: 0, secret: token.secret }],
    invitations: [],
  });
  // The stranger believes that it is a member, so it starts to gossip at once. Alpha must cut the connection when the
  // stranger's first message arrives.
  const connection = await dial(stranger, alpha).catch(() => undefined);
  if (connection !== undefined) {
    const end = closed(connection);
    const channel = await connection.open(SECRETS_PROTOCOL).catch(() => undefined);
    await channel
      ?.send(encodeExchange({ type: "summary", summary: new Uint8Array(32) }))
      .catch(() => undefined);
    await end;
  }
  expect(alpha.lines.some((line) => line.includes(stranger.id) && line.includes("does not allow"))).toBe(
    true,
  );
});

test("a host that has the cluster's secret, but is no member, cannot connect", async () => {
  const alpha = await founded();
  const beta = await member(alpha, "beta");
  const thief = await start("thief");
  thief.keys.update(beta.cluster.admission());
  await expect(dial(thief, alpha)).rejects.toMatchObject({ code: "NETWORK_REFUSED" });
  expect(alpha.lines.some((line) => line.includes(thief.id) && line.includes("not a member"))).toBe(true);
});

test("a revoked host is cut off by every member, and cannot come back with its key or a new token", async () => {
  const alpha = await founded();
  const beta = await member(alpha, "beta");
  const evil = await member(alpha, "evil");
  await dial(alpha, beta);
  await changed(beta, () => names(beta).includes("evil"));
  const [toAlpha, toBeta] = [await dial(evil, alpha), await dial(evil, beta)];
  const cut = Promise.all([closed(toAlpha), closed(toBeta)]);
  await alpha.cluster.revoke(evil.id, { reason: "stolen", withAdmitted: false });
  await cut;
  for (const node of [alpha, beta]) {
    await expect(dial(evil, node)).rejects.toMatchObject({ code: "NETWORK_REFUSED" });
    expect(node.lines.some((line) => line.includes(evil.id) && line.includes("stolen"))).toBe(true);
  }
  // The audit log must name the member that revoked the host. For hosts that joined with a token, it must name the
  // host that made the token.
  const revocation = { change: "revoke", reason: "stolen", parameters: { host: "evil" } };
  const caller = { kind: "host", host: alpha.id, name: "alpha" };
  expect(beta.audited).toContainEqual(expect.objectContaining({ ...revocation, caller }));
  expect(alpha.audited).toMatchObject([
    { change: "join", caller: { host: beta.id, name: "beta" } },
    { change: "join", caller: { host: evil.id, name: "evil" } },
  ]);
  await expect(evil.join(await alpha.invite())).rejects.toMatchObject({ code: "JOIN_REFUSED" });
  expect(names(alpha)).toEqual(["alpha", "beta"]);
});

test("members that cannot write their files cut a revoked host off, and store the revocation later", async () => {
  const alpha = await founded();
  const beta = await member(alpha, "beta");
  const evil = await member(alpha, "evil");
  await dial(alpha, beta);
  await changed(beta, () => names(beta).includes("evil"));
  const cut = Promise.all([closed(await dial(evil, alpha)), closed(await dial(evil, beta))]);
  const files = [alpha, beta].map(({ folder }) => join(folder, "cluster.json"));
  // A folder cannot be replaced by a file.
  for (const file of files) await rm(file).then(() => mkdir(file));
  await expect(
    alpha.cluster.revoke(evil.id, { reason: "stolen", withAdmitted: false }),
  ).rejects.toMatchObject({
    code: "STORAGE_FAILED",
    message: expect.stringContaining("has taken effect"),
  });
  await cut;
  for (const node of [alpha, beta])
    await expect(dial(evil, node)).rejects.toMatchObject({ code: "NETWORK_REFUSED" });
  for (const file of files) await rm(file, { recursive: true });
  for (const file of files) {
    const { statements } = await until("the file is written", () => readClusterFile(file));
    expect(statements).toContainEqual(new Uint8Array(alpha.cluster.list()!.revocationOf(evil.id)!));
  }
});

test("a host knows whom another one has admitted and since when, and can revoke them all together", async () => {
  const alpha = await founded();
  const beta = await member(alpha, "beta");
  const gamma = await member(beta, "gamma");
  await member(gamma, "delta");
  await dial(gamma, beta);
  await changed(beta, () => names(beta).length === 4);
  await dial(beta, alpha);
  await changed(alpha, () => names(alpha).length === 4);
  const under = alpha.cluster.list()!.admittedUnder(beta.id);
  expect(under.map(({ name, admittedBy }) => [name, admittedBy]).sort()).toEqual([
    ["delta", gamma.id],
    ["gamma", beta.id],
  ]);
  const since = alpha.cluster.heardAtMs(gamma.id)!;
  expect(Math.abs(Date.now() - since)).toBeLessThan(120_000);
  await alpha.stop();
  const again = await ClusterNode.start("alpha", alpha.folder);
  nodes.push(again);
  expect(again.cluster.heardAtMs(gamma.id)).toBe(since);
  await again.cluster.revoke(beta.id, { reason: "stolen", withAdmitted: true });
  expect(names(again)).toEqual(["alpha"]);
});

test("a host whose cluster-notes.json is damaged stays in its cluster, and cluster.json has no new fields", async () => {
  const alpha = await founded();
  await alpha.invite();
  await alpha.stop();
  const kept = JSON.parse(await readFile(join(alpha.folder, "cluster.json"), "utf8")) as {
    invitations: object[];
  };
  // `cluster.json` must have only these fields, because earlier versions refuse a file with other fields.
  expect(Object.keys(kept)).toEqual(["format", "genesis", "statements", "secrets", "invitations"]);
  expect(Object.keys(kept.invitations[0]!)).toEqual(["secret", "expiresAtMs", "usesLeft"]);
  await writeFile(join(alpha.folder, "cluster-notes.json"), "{");
  const again = await ClusterNode.start("alpha", alpha.folder);
  nodes.push(again);
  expect(names(again)).toEqual(["alpha"]);
  expect(again.cluster.invitations()).toHaveLength(1);
});

test("a revoked host learns that it was revoked before its connections are cut", async () => {
  const alpha = await founded();
  const beta = await member(alpha, "beta");
  await dial(beta, alpha);
  await alpha.cluster.revoke(beta.id, { reason: "by mistake", withAdmitted: false });
  await changed(beta, () => !names(beta).includes("beta"));
  expect(beta.cluster.list()!.revoked().get(beta.id)).toMatchObject({ by: alpha.id, reason: "by mistake" });
  expect(beta.lines.some((line) => line.includes("this host was revoked"))).toBe(true);
});

test("after a change of the cluster's secret, hosts with the old one can connect until the overlap ends", async () => {
  const alpha = await founded();
  const beta = await member(alpha, "beta");
  const away = await member(alpha, "away");
  await dial(alpha, beta);
  await alpha.cluster.rotateSecret(60_000);
  await changed(beta, () => beta.cluster.secrets()!.all().length === 2);
  // This host was away when the secret was changed, so it still has the old secret. The old secret must still be
  // accepted.
  expect((await dial(away, alpha)).peer).toBe(alpha.id);
  await changed(away, () => away.cluster.secrets()!.all().length === 2);
  const slept = await member(alpha, "slept");
  await slept.stop();
  await alpha.cluster.rotateSecret(60_000);
  await changed(beta, () => beta.cluster.secrets()!.all().length === 3);
  ClusterNode.skewMs = 120_000;
  expect((await dial(beta, alpha)).peer).toBe(alpha.id);
  const woken = await ClusterNode.start("slept", slept.folder);
  nodes.push(woken);
  await expect(dial(woken, alpha)).rejects.toMatchObject({ code: "NETWORK_REFUSED" });
  // The old secret is no longer accepted, but the host can join again with a new token.
  await woken.join(await alpha.invite());
  expect((await dial(woken, alpha)).peer).toBe(alpha.id);
});

test("hosts that were away learn of their exclusion, also when their secret has expired", async () => {
  const alpha = await founded();
  const [revoked, slept] = [await member(alpha, "revoked"), await member(alpha, "slept")];
  const admitted = await member(revoked, "admitted");
  const connection = await dial(revoked, alpha);
  await changed(alpha, () => names(alpha).includes("admitted"));
  await connection.close();
  await revoked.stop();
  await alpha.cluster.revoke(revoked.id, { reason: "burned", withAdmitted: true });
  await alpha.cluster.rotateSecret(0);
  ClusterNode.skewMs = 1_000;
  const woken = await ClusterNode.start("revoked", revoked.folder);
  nodes.push(woken);
  const away = [woken, admitted, slept];
  expect(away.map(({ keys }) => keys.isExcluded())).toEqual([false, false, false]);

  for (const node of away) await expect(dial(node, alpha)).rejects.toMatchObject({ code: "NETWORK_REFUSED" });
  await dial(admitted, woken);
  expect(away.map(({ keys }) => keys.isExcluded())).toEqual([true, true, false]);
  expect(away.map(({ cluster }) => cluster.secrets()!.all().length)).toEqual([1, 1, 1]);

  await woken.stop();
  await admitted.join(await alpha.invite());
  await dial(admitted, alpha);
  expect(admitted.keys.isExcluded()).toBe(false);
});

test("a host is not excluded by a member that has never heard of it", async () => {
  const alpha = await founded();
  const [early, late] = [await member(alpha, "early"), await member(alpha, "late")];
  await expect(dial(late, early)).rejects.toMatchObject({ code: "NETWORK_REFUSED" });
  expect(late.keys.isExcluded()).toBe(false);
});

test("a restarted host still has its members and secrets, and can invite another host", async () => {
  const alpha = await founded();
  const beta = await member(alpha, "beta");
  const token = await alpha.invite();
  await alpha.stop();
  const again = await ClusterNode.start("alpha", alpha.folder);
  nodes.push(again);
  expect(names(again)).toEqual(["alpha", "beta"]);
  expect((await dial(beta, again)).peer).toBe(again.id);
  const gamma = await start("gamma");
  const text = token;
  // Alpha listens on another port since its restart, so gamma cannot reach it with the old token.
  await expect(gamma.join(text)).rejects.toMatchObject({ code: "PEER_UNREACHABLE" });
  await gamma.join(await again.invite());
  expect(names(gamma)).toEqual(["alpha", "beta", "gamma"]);
});

test("a host with a name that the others show as its id announces this name only once", async () => {
  const alpha = await start("alpha");
  await alpha.cluster.create({ name: "x`y", addresses: alpha.described().addresses });
  const before = alpha.cluster.list()!.ids();
  await alpha.cluster.renew({ name: "x`y", addresses: alpha.described().addresses });
  expect(alpha.cluster.list()!.ids()).toEqual(before);
});

test("the daemon refuses a cluster file that is damaged or that others can read, and quotes no secret", async () => {
  const alpha = await founded();
  await alpha.stop();
  const file = join(alpha.folder, "cluster.json");
  await chmod(file, 0o640);
  await expect(ClusterNode.start("alpha", alpha.folder)).rejects.toMatchObject({
    code: "CLUSTER_FILE_EXPOSED",
  });
  await chmod(file, 0o600);
  const text = await readFile(file, "utf8");
  await writeFile(file, text.replace('"epoch":1', '"epoch":0'));
  const secret = (JSON.parse(text) as { secrets: { secret: string }[] }).secrets[0]!.secret;
  const failure = (await ClusterNode.start("alpha", alpha.folder).catch((error: unknown) => error)) as Error;
  expect(failure).toMatchObject({ code: "CLUSTER_FILE_CORRUPT" });
  expect(`${failure.stack} ${JSON.stringify(failure)}`).not.toContain(secret);
});

test("a member that sends garbage, forgeries and floods is named in the log, and changes no membership", async () => {
  const alpha = await founded();
  const beta = await member(alpha, "beta");
  const hostile = await member(alpha, "hostile");
  const before = alpha.cluster.list()!.ids();
  const forged = await signStatement(hostile.identity.privateKey, {
    kind: "revoke",
    cluster: alpha.cluster.id!,
    by: beta.id,
    host: alpha.id,
    reason: "forged",
    keeps: [],
  } as const);
  const connection = await dial(hostile, alpha);
  const send = async (frames: readonly Uint8Array[]): Promise<void> => {
    const channel = await connection.open(MEMBERS_PROTOCOL);
    for (const frame of frames) await channel.send(frame).catch(() => undefined);
    await channel.close().catch(() => undefined);
    // Alpha must have closed the channel. The channel then either ends normally, or fails because the connection was
    // cut.
    const { done } = await channel
      .frames()
      .next()
      .catch(() => ({ done: true }));
    expect(done).toBe(true);
  };
  await send([Uint8Array.of(99), new Uint8Array(1000).fill(255)]);
  await send([encodeExchange({ type: "items", items: [forged.bytes] })]);
  const noise = Array.from({ length: 150 }, (_, index) => new Uint8Array(100).fill(index));
  await send([encodeExchange({ type: "items", items: noise })]);
  const flood = encodeExchange({ type: "items", items: [] });
  await send(Array.from({ length: 200 }, () => flood));
  expect(alpha.cluster.list()!.ids()).toEqual(before);
  expect(names(alpha)).toEqual(["alpha", "beta", "hostile"]);
  expect(alpha.lines.filter((line) => line.includes("wrong-statement"))).toEqual([
    expect.stringContaining(`"offender":"${hostile.id}"`),
  ]);
  expect(
    alpha.lines.some((line) => line.includes("sends too many updates") && line.includes(hostile.id)),
  ).toBe(true);
  expect(alpha.lines.join("")).not.toContain("forged");
});

test("a member that gossips forged statements again and again is named in the log once, and then ignored", async () => {
  const alpha = await founded();
  const hostile = await member(alpha, "hostile");
  await dial(hostile, alpha);
  const forge = (attempt: number): Promise<SignedStatement> => {
    const facts = { cluster: alpha.cluster.id!, host: hostile.id, keeps: [], reason: `attempt ${attempt}` };
    return signStatement(hostile.identity.privateKey, { kind: "revoke", by: alpha.id, ...facts });
  };
  const heard = (kind: string): string[] => {
    return alpha.lines.filter((line) => line.includes(`"kind":"${kind}"`) && line.includes(hostile.id));
  };
  for (let attempt = 0; heard("ignored").length === 0; attempt++) {
    const { bytes } = await forge(attempt);
    hostile.network.gossip.publish(MEMBERS_PROTOCOL, encodeExchange({ type: "items", items: [bytes] }));
    await pause(20);
  }
  expect(heard("wrong-statement")).toHaveLength(1);
  expect(names(alpha)).toEqual(["alpha", "hostile"]);
});

test.each([
  ["the inviting host runs a Sojourn before", { version: "0.4.0", oldest: "0.0.0" }],
  ["beta runs a Sojourn before 98.0.0", { version: "99.0.0", oldest: "98.0.0" }],
])("a join is refused before the token is used if %s", async (message, release) => {
  const alpha = await ClusterNode.start("alpha", undefined, release);
  nodes.push(alpha);
  await alpha.cluster.create(alpha.described());
  const refusal = { code: "HOST_TOO_OLD", message: expect.stringContaining(message) };
  await expect((await start("beta")).join(await alpha.invite())).rejects.toMatchObject(refusal);
  expect([alpha.cluster.members().length, alpha.cluster.invitations().length]).toEqual([1, 1]);
});

test("a joiner gets admin rights only if it asks for them, and the inviter has offered them", async () => {
  const alpha = await start("alpha");
  await alpha.cluster.create(alpha.described());
  const plain = parseToken(await alpha.invite());
  const { token } = await alpha.cluster.invite({
    expiresMs: 60_000,
    uses: 2,
    addresses: plain.addresses,
    isAdmin: true,
  });
  const [beta, gamma] = [await start("beta"), await start("gamma")];
  const ask = (node: ClusterNode, given: Token, asksAdmin: boolean) =>
    requestMembership(given, {
      identity: node.identity,
      log: NO_LOG,
      described: node.described(),
      asksAdmin,
    });
  await expect(ask(beta, plain, true)).rejects.toMatchObject({ code: "USAGE" });
  await expect(ask(beta, { ...plain, isAdmin: true }, true)).rejects.toMatchObject({ code: "JOIN_REFUSED" });
  expect(alpha.cluster.members()).toHaveLength(1);
  await ask(beta, parseToken(token), false);
  await ask(gamma, parseToken(token), true);
  expect(alpha.admins).toEqual([gamma.identity.hostId]);
});

test("a later release refuses a joining host that tells no version", async () => {
  const alpha = await ClusterNode.start("alpha", undefined, { version: "0.8.0", oldest: "0.7.0" });
  nodes.push(alpha);
  await alpha.cluster.create(alpha.described());
  const { identity } = await start("beta");
  const dial = new InviterDial(parseToken(await alpha.invite()), { ...identity, log: NO_LOG });
  onTestFinished(() => dial.stop());
  const channel = await (await dial.connect(AbortSignal.timeout(30_000))).open(JOIN_PROTOCOL);
  await channel.send(encodeRequest({ name: "beta", addresses: { control: [], data: [] } }));
  const { value: answer } = await channel.frames().next();
  expect(Buffer.from(answer!).toString()).toContain("beta runs a Sojourn before 0.7.0");
  expect([alpha.cluster.members().length, alpha.cluster.invitations().length]).toEqual([1, 1]);
});
