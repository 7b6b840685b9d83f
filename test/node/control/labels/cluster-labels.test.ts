/** Tests how labels, rules and homes spread and follow a VM, over real networks on loopback. */

import { afterEach, beforeEach, expect, test } from "vitest";
import { Exchange } from "../../../../node/control/cluster/exchange.ts";
import { bestFirst } from "../../../../node/control/failover/journal-facts.ts";
import { HOST_BYTES_MAX } from "../../../../node/control/labels/label-records.ts";
import { LABELS_PURPOSE, signLabels } from "../../../../node/control/labels/signed-labels.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { hostSigner } from "../../../../node/transport/host-signer.ts";
import {
  type DomainLabels,
  LABELS_PROTOCOL,
  type LabelRecord,
  RETURN_WITHIN_MS,
  requiredAt,
} from "../../../../protocol/labels.ts";
import { domainRecord, replicaRecord } from "../../../contract/metadata-records.ts";
import { type GossipHost, GossipHosts } from "../peers/gossip-hosts.ts";

const all = new GossipHosts();
const PLAIN: DomainLabels = { labels: {}, requires: {} };
const RULED: DomainLabels = { labels: { tier: "front" }, requires: { site: "berlin" }, group: "web" };
const UNSYNCED = { sync: false };
let alpha: GossipHost;
let beta: GossipHost;
let gamma: GossipHost;

beforeEach(async () => {
  [alpha, beta, gamma] = (await all.make(3)) as [GossipHost, GossipHost, GossipHost];
  await Promise.all(all.hosts.map((host) => host.start(all.hosts)));
  for (const host of all.hosts)
    await host.until(() => host.membership.active().length === 2, "all are alive");
  await own(alpha, "web", 1);
});
afterEach(() => all.stop());

async function own(owner: GossipHost, id: string, generation: number): Promise<void> {
  await owner.metadata.domains.put(domainRecord({ id, name: id, owner: owner.id, generation }), UNSYNCED);
  await owner.placements.update(id);
  for (const host of all.hosts)
    await host.until(() => host.placements.view(id)?.claim.generation === generation, "the VM has moved");
}

/** Changes the journals as a migration or a failover does. */
async function handOver(from: GossipHost, to: GossipHost): Promise<void> {
  const left = (await from.metadata.domains.get("web"))!;
  const generation = left.generation + 1;
  await from.metadata.domains.put({ ...left, generation, owner: to.id, state: "away" }, UNSYNCED);
  const proof = { kind: "handover", previous: "0", digest: "0", timeMs: 0, word: "" } as const;
  const certificate = { ...proof, domain: "web", generation, from: from.id, to: to.id };
  await to.metadata.custody.put([...(await from.metadata.custody.list("web")), { certificate }], UNSYNCED);
  await own(to, "web", generation);
}

async function move(from: GossipHost, to: GossipHost): Promise<DomainLabels> {
  await from.labels.sendAhead("web", to.id);
  await handOver(from, to);
  await to.labels.follow("web");
  await to.labels.tellAll("web");
  return to.labels.ofDomain("web", to.id);
}

async function drain(host: GossipHost, turn: { run?: string } = {}): Promise<void> {
  await host.labels.changeHost((known) => ({ ...known, maintenance: { sinceMs: 1, by: "anna", ...turn } }));
  await host.labels.tellAll(host.id);
}

async function undrain(host: GossipHost): Promise<void> {
  await host.labels.changeHost(({ labels }) => ({ labels }));
  await host.labels.tellAll(host.id);
}

async function label(host: GossipHost, id: string, labels: DomainLabels): Promise<void> {
  await host.labels.changeDomain(id, () => labels);
  await host.labels.tellAll(id);
}

/** Signs any records with the key of `from`, and sends them. */
async function push(from: GossipHost, to: GossipHost, records: readonly LabelRecord[]): Promise<void> {
  const sign = hostSigner(from.privateKey, LABELS_PURPOSE);
  const topic = { protocol: LABELS_PROTOCOL, set: () => undefined, learn: async () => ({ refused: [] }) };
  const connection = await from.links.connect(to.id, LABELS_PROTOCOL, AbortSignal.timeout(10_000));
  await new Exchange(topic, NO_LOG).push(
    connection,
    records.map((record) => signLabels(record, sign).bytes),
  );
}

function recordOf(host: GossipHost, generation: number, ofDomain: DomainLabels): LabelRecord {
  const seq = Date.now() + 1000;
  return { host: host.id, seq, domain: "web", revision: { generation, atMs: seq }, ofDomain };
}

test("a VM keeps its labels through a failover, and brings later changes back to an earlier host", async () => {
  await label(alpha, "web", RULED);
  await handOver(alpha, beta);
  await beta.labels.follow("web");
  expect(beta.labels.ofDomain("web", beta.id)).toEqual(RULED);
  await label(beta, "web", PLAIN);
  expect(await move(beta, alpha)).toEqual(PLAIN);
  expect(gamma.labels.ofDomain("web", alpha.id)).toEqual(PLAIN);
  expect(await beta.labels.changeDomain("web", () => RULED)).toBe(false);
});

test("a backup schedule survives a host that drops it, as 0.6.0 does, but does not return once it is ended", async () => {
  const scheduled = { ...PLAIN, backup: { folder: "/backup/web", everyMs: 60_000, sinceMs: 1 } };
  await label(alpha, "web", scheduled);
  await handOver(alpha, beta);
  await push(beta, gamma, [recordOf(beta, 2, RULED)]);
  await push(beta, alpha, [recordOf(beta, 2, RULED)]);
  for (const host of all.hosts) {
    host.aheadMs = 2 * 3_600_000;
    await host.labels.prune();
  }
  await handOver(beta, gamma);
  await gamma.labels.follow("web");
  expect(gamma.labels.ofDomain("web", gamma.id)).toEqual({ ...scheduled, ...RULED });
  await label(gamma, "web", { ...PLAIN, backup: "unset" });
  expect(await move(gamma, alpha)).toEqual({ ...PLAIN, backup: "unset" });
});

test("a new record reaches the other hosts by gossip", async () => {
  await alpha.labels.changeDomain("web", () => RULED);
  for (const { labels } of [beta, gamma])
    await expect.poll(() => labels.ofDomain("web", alpha.id)).toEqual(RULED);
});

test("a VM keeps its rules if its source goes down before it has sent the ownership history", async () => {
  await label(alpha, "web", RULED);
  await beta.metadata.replicas.put(replicaRecord({ domain: "web", host: alpha.id, generation: 1 }), UNSYNCED);
  await own(beta, "web", 2);
  await beta.labels.follow("web");
  expect(beta.labels.ofDomain("web", beta.id)).toEqual(RULED);
});

test("a daemon that ended at a VM's arrival continues its record at the next start", async () => {
  await label(alpha, "web", RULED);
  await beta.labels.follow("web");
  await handOver(alpha, beta);
  await beta.stop();
  expect((await all.again(beta, beta.store)).labels.ofDomain("web", beta.id)).toEqual(RULED);
});

test("the first drained host stays the home, until the VM is back", async () => {
  await drain(alpha);
  await drain(beta);
  expect((await move(alpha, beta)).home?.host).toBe(alpha.id);
  expect((await move(beta, gamma)).home?.host).toBe(alpha.id);
  expect(await move(gamma, alpha)).toEqual(PLAIN);
  await handOver(alpha, gamma);
  await gamma.labels.follow("web");
  expect(gamma.labels.ofDomain("web", gamma.id)).toEqual(PLAIN);
});

test("a move by hand ends the right of return, but only after the home's maintenance, and only if it succeeds", async () => {
  await drain(alpha);
  await move(alpha, beta);
  expect((await move(beta, gamma)).home?.host).toBe(alpha.id);
  await undrain(alpha);
  await gamma.labels.sendAhead("web", beta.id);
  expect(gamma.labels.ofDomain("web", gamma.id).home?.host).toBe(alpha.id);
  expect(alpha.labels.isReleased("web", gamma.id)).toBe(false);
  expect(await move(gamma, beta)).toEqual(PLAIN);
  expect(alpha.labels.isReleased("web", beta.id)).toBe(true);
});

test("a rolling maintenance gets a VM back that has an earlier home, and that home stays", async () => {
  await drain(alpha);
  await move(alpha, beta);
  await drain(beta, { run: "night" });
  expect(await move(beta, gamma)).toMatchObject({ home: { host: beta.id }, earlierHome: { host: alpha.id } });
  await undrain(beta);
  expect(await move(gamma, beta)).toEqual({ ...PLAIN, home: expect.objectContaining({ host: alpha.id }) });
  await undrain(alpha);
  await drain(beta, { run: "the earlier home stands in" });
  expect((await move(beta, alpha)).home?.host).toBe(beta.id);
  await undrain(beta);
  expect((await move(alpha, beta)).home?.host).toBe(alpha.id);
  await drain(beta, { run: "next night" });
  await move(beta, gamma);
  expect(await move(gamma, alpha)).toEqual(PLAIN);
  expect(beta.labels.isReleased("web", alpha.id)).toBe(true);
});

test("the way home is exempt only from the rules that were broken at home already", async () => {
  await alpha.labels.changeHost(() => ({ labels: { gpu: "yes" } }));
  await label(alpha, "web", { labels: {}, requires: { site: "berlin", gpu: "yes" } });
  await drain(alpha);
  const away = await move(alpha, beta);
  expect([requiredAt(away, alpha.id), requiredAt(away, gamma.id)]).toEqual([{ gpu: "yes" }, away.requires]);
});

test("a drain's failed move gives no right of return to a later one", async () => {
  await drain(alpha);
  await alpha.labels.sendAhead("web", beta.id);
  await alpha.labels.changeHost(({ labels }) => ({ labels }));
  expect(await move(alpha, beta)).toEqual(PLAIN);
});

test("the right of return ends after 30 days, and with the home's membership", async () => {
  await drain(alpha);
  await move(alpha, beta);
  const homeAfter = (ms: number): string | undefined => {
    beta.aheadMs = ms;
    return beta.labels.ofDomain("web", beta.id).home?.host;
  };
  expect([RETURN_WITHIN_MS - 600_000, RETURN_WITHIN_MS + 1000, 0].map(homeAfter)).toEqual([
    alpha.id,
    undefined,
    alpha.id,
  ]);
  beta.meet([gamma]);
  expect(homeAfter(0)).toBeUndefined();
});

test("only a host that had the VM in that generation can give it rules or a home", async () => {
  await move(alpha, beta);
  const wanted = { ...RULED, home: { host: gamma.id, untilMs: Date.now() + 600_000 } };
  await push(gamma, beta, [recordOf(gamma, 1, wanted), recordOf(alpha, 1, wanted)]);
  await push(gamma, alpha, [recordOf(gamma, 1, wanted)]);
  expect(alpha.labels.obstacleHere("web")).toBeUndefined();
  await push(alpha, beta, [recordOf(alpha, 2, wanted)]);
  await beta.labels.follow("web");
  expect(beta.labels.ofDomain("web", beta.id)).toEqual(PLAIN);
  expect(beta.offences()).toMatchObject([{ kind: "forged" }]);
});

test("a member can only fill its own share", async () => {
  const large = { ...recordOf(gamma, 1, PLAIN), later: "x".repeat(7000) };
  await push(
    gamma,
    beta,
    Array.from({ length: 700 }, (_, index) => ({ ...large, domain: `vm-${index}` })),
  );
  const { length } = await beta.metadata.labels.list();
  expect(Math.abs(length * 7300 - HOST_BYTES_MAX)).toBeLessThan(300 << 10);
  await label(alpha, "web", RULED);
  expect(beta.labels.ofDomain("web", alpha.id)).toEqual(RULED);
});

test("a former owner's record is deleted only when the present owner has continued it", async () => {
  const authorsLater = async (): Promise<string[]> => {
    gamma.aheadMs = 2 * 60 * 60_000;
    await gamma.labels.prune();
    await gamma.labels.compareWith(beta.id);
    return (await gamma.metadata.labels.list()).map(({ host }) => host);
  };
  await label(alpha, "web", RULED);
  await beta.labels.follow("web");
  await handOver(alpha, beta);
  expect(await authorsLater()).toEqual([alpha.id]);
  await label(beta, "web", RULED);
  expect(await authorsLater()).toEqual([beta.id]);
});

test("failover avoids a VM of the same group, even more a host in maintenance, and needs the labels", async () => {
  const replications = [beta, gamma].map(({ id }) => ({ domain: "web", host: id, everyMs: 60_000 }));
  const first = (): string | undefined =>
    bestFirst(replications, [], (host) => alpha.labels.drawbackOf("web", host))[0];
  await label(alpha, "web", { ...PLAIN, group: "web" });
  expect(first()).toBe(beta.id);
  await own(beta, "web2", 1);
  await label(beta, "web2", { ...PLAIN, group: "web" });
  expect(first()).toBe(gamma.id);
  await drain(gamma);
  expect(first()).toBe(beta.id);
  await gamma.labels.changeHost((known) => ({ ...known, labels: { site: "berlin" } }));
  await gamma.labels.tellAll(gamma.id);
  await label(alpha, "web", RULED);
  expect(first()).toBe(gamma.id);
  expect(all.hosts.map(({ labels }) => labels.obstacleHere("web"))).toEqual([
    undefined,
    "it lacks the label site=berlin, which the VM requires",
    undefined,
  ]);
});
