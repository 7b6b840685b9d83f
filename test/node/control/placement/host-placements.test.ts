/** Tests how hosts tell each other where domains are, over real networks on loopback. */

import { randomUUID } from "node:crypto";
import { afterEach, expect, it } from "vitest";
import { successorId } from "../../../../protocol/lineage.ts";
import { joinPlacement, type Placement, placementBytes } from "../../../../protocol/placement.ts";
import { encodePlacementMessage, PLACEMENT_PROTOCOL } from "../../../../protocol/placement-messages.ts";
import { domainRecord } from "../../../contract/metadata-records.ts";
import { CountingStore } from "../../../storage/blocks/counting-store.ts";
import { MemoryStore } from "../../../storage/metadata/memory-metadata.ts";
import { type GossipHost, GossipHosts } from "../peers/gossip-hosts.ts";

const all = new GossipHosts();
afterEach(() => all.stop());

async function met(count: number): Promise<GossipHost[]> {
  const hosts = await all.make(count);
  await Promise.all(hosts.map((host) => host.start(hosts)));
  const others = hosts.length - 1;
  await Promise.all(
    hosts.map((host) => host.until(() => host.membership.active().length === others, "all are alive")),
  );
  return hosts;
}

/** Makes the host the owner of the domain: writes that to its journal, and publishes it. */
async function has(host: GossipHost, id: string, generation: number): Promise<void> {
  await host.metadata.domains.put(domainRecord({ id, name: id, owner: host.id, generation }), {
    sync: false,
  });
  await host.placements.update(id);
}

function hears(host: GossipHost, id: string, from: GossipHost, generation: number): Promise<void> {
  const isSo = (): boolean => {
    const claim = host.placements.view(id)?.claim;
    return claim?.host === from.id && claim.generation === generation;
  };
  return host.until(isSo, `${id} is on ${from.name} under ${generation}`);
}

function signedBy(host: GossipHost, said: Placement): Uint8Array {
  const octets = placementBytes(said);
  return joinPlacement(said, { octets, signature: host.sign(octets) }).octets;
}

it("every host learns where a domain is, and after a handover the new host replaces the old one", async () => {
  const [alpha, beta, gamma] = (await met(3)) as [GossipHost, GossipHost, GossipHost];
  await has(alpha, "web", 1);
  await Promise.all([hears(beta, "web", alpha, 1), hears(gamma, "web", alpha, 1)]);
  await alpha.metadata.domains.put(
    domainRecord({ id: "web", owner: beta.id, generation: 2, state: "away" }),
    { sync: false },
  );
  await has(beta, "web", 2);
  await Promise.all([hears(alpha, "web", beta, 2), hears(gamma, "web", beta, 2)]);
  expect(gamma.placements.view("web")?.others).toEqual([]);
});

it("a copy at a point of an earlier generation is published, with a rounded time", async () => {
  const [alpha, beta] = (await met(2)) as [GossipHost, GossipHost];
  const point = { generation: 1, number: 4, atMs: 601_000 };
  await alpha.metadata.replications.put({ domain: "web", host: beta.id, point }, { sync: false });
  await has(alpha, "web", 2);
  await hears(beta, "web", alpha, 2);
  expect(beta.placements.view("web")?.claim.replicas).toEqual([
    { host: beta.id, generation: 1, atMs: 600_000 },
  ]);
});

it("a restarted host still knows where domains are, and then learns what it has missed", async () => {
  const [alpha, beta, gamma] = (await met(3)) as [GossipHost, GossipHost, GossipHost];
  await has(alpha, "kept", 1);
  await has(alpha, "moved", 1);
  await Promise.all([hears(gamma, "kept", alpha, 1), hears(gamma, "moved", alpha, 1)]);
  await gamma.stop();
  await gamma.metadata.close();
  const disk = new MemoryStore(gamma.store.durable());
  await alpha.metadata.domains.put(
    domainRecord({ id: "moved", owner: beta.id, generation: 2, state: "away" }),
    { sync: false },
  );
  await has(beta, "moved", 2);
  for (let index = 0; index < 200; index++) await has(beta, `new-${index}`, 1);
  const again = await all.again(gamma, disk);
  for (const host of [alpha, beta]) host.meet([alpha, beta, again]);
  await again.start([alpha, beta, again]);
  await Promise.all([
    hears(again, "kept", alpha, 1),
    hears(again, "moved", beta, 2),
    hears(again, "new-199", beta, 1),
  ]);
  await again.until(() => again.placements.summary() === beta.placements.summary(), "both know the same");
});

it("a domain of an excluded host is still shown there, also after a restart, until another host has it", async () => {
  const [alpha, beta, gamma] = (await met(3)) as [GossipHost, GossipHost, GossipHost];
  await has(beta, "only", 2);
  await has(beta, "web", 2);
  await Promise.all([hears(alpha, "only", beta, 2), hears(alpha, "web", beta, 2)]);
  await beta.stop();
  for (const host of [alpha, gamma]) {
    host.meet([alpha, gamma]);
    host.placements.forget(beta.id);
  }
  expect(alpha.placements.view("only")?.claim).toMatchObject({ host: beta.id, generation: 2 });
  await alpha.stop();
  await alpha.metadata.close();
  const again = await all.again(alpha, new MemoryStore(alpha.store.durable()));
  await again.start([again, gamma]);
  expect(
    again.placements
      .views()
      .map(({ claim }) => claim.domain)
      .sort(),
  ).toEqual(["only", "web"]);
  // Beta, which is no longer a member, had the domain `web` under generation 2 (its second stay on a host). When
  // gamma now says that it has `web`, the others must believe gamma, although its generation is only 1.
  await has(gamma, "web", 1);
  await hears(again, "web", gamma, 1);
  expect(again.placements.view("only")?.claim.host).toBe(beta.id);
  await again.stop();
  expect(await again.metadata.placements.list()).toHaveLength(2);
});

it("if two hosts claim the same generation of a domain, every host logs the conflict as an error", async () => {
  const [alpha, beta, gamma] = (await met(3)) as [GossipHost, GossipHost, GossipHost];
  await has(alpha, "web", 3);
  await has(beta, "web", 3);
  for (const host of [alpha, beta, gamma]) {
    await host.until(() => host.placements.view("web")?.others.length === 1, "two claim it");
    expect(host.lines.some(({ level, message }) => level === "error" && /claim one VM/.test(message))).toBe(
      true,
    );
  }
});

it("if a member claims another host's domain, its owner disputes that, and every host sees the conflict", async () => {
  const [alpha, beta, gamma] = (await met(3)) as [GossipHost, GossipHost, GossipHost];
  await has(alpha, "web", 3);
  await hears(gamma, "web", alpha, 3);
  await has(beta, "web", 7);
  await hears(gamma, "web", beta, 7);
  await gamma.until(() => gamma.placements.view("web")?.others[0]?.host === alpha.id, "alpha disputes that");
  expect(
    alpha.lines.some(({ level, message }) => level === "error" && /claims a VM of this/.test(message)),
  ).toBe(true);
  // When alpha's own journal gives the domain up, all hosts must stop reporting a conflict.
  await alpha.metadata.domains.put(
    domainRecord({ id: "web", owner: beta.id, generation: 7, state: "away" }),
    { sync: false },
  );
  await alpha.placements.update("web");
  for (const host of [alpha, beta, gamma]) {
    await host.until(() => host.placements.view("web")?.others.length === 0, "alpha has given in");
  }
});

it("a host that sends forged records of domains is named in the log, and its channel is cut", async () => {
  const [alpha, beta] = (await met(2)) as [GossipHost, GossipHost];
  await has(alpha, "web", 1);
  await hears(beta, "web", alpha, 1);
  const said = beta.placements.view("web")!.claim;
  const forged = signedBy(beta, { ...said, hostName: "not alpha", seq: said.seq + 1 });
  const connection = await beta.links.connect(alpha.id, PLACEMENT_PROTOCOL);
  const channel = await connection.open(PLACEMENT_PROTOCOL);
  await channel.send(
    encodePlacementMessage({ type: "records", records: new Array<Uint8Array>(200).fill(forged) }),
  );
  await expect(channel.frames().next()).rejects.toMatchObject({ code: "NETWORK_LOST" });
  expect(alpha.offences()).toMatchObject([{ about: "placement", offender: beta.id, kind: "forged" }]);
  expect(alpha.placements.view("web")?.claim.hostName).toBe(alpha.name);
});

it("a host whose clock was an hour ahead is believed again as soon as its clock is right", async () => {
  const [alpha, beta] = (await met(2)) as [GossipHost, GossipHost];
  alpha.aheadMs = 3_600_000;
  await has(alpha, "early", 1);
  await beta.untilLogged(
    () => beta.offences().some(({ kind }) => kind === "future-dated"),
    "a word was of the future",
  );
  alpha.aheadMs = 0;
  await has(alpha, "late", 1);
  await Promise.all([hears(beta, "late", alpha, 1), hears(beta, "early", alpha, 1)]);
});

it.each([
  ["", 0],
  [", even if its clock was set back, too", -3_600_000],
])(
  "a host whose journal came from a backup learns from others that it had a later generation%s",
  async (_, aheadMs) => {
    const [alpha, beta] = (await met(2)) as [GossipHost, GossipHost];
    for (const id of ["web", "lost"]) {
      await has(alpha, id, 3);
      await hears(beta, id, alpha, 3);
    }
    await alpha.stop();
    const again = await all.again(alpha, new MemoryStore());
    again.aheadMs = aheadMs;
    const before = domainRecord({ id: "web", name: "web", owner: again.id, generation: 1, state: "stopped" });
    await again.metadata.domains.put(before, { sync: false });
    beta.meet([again, beta]);
    await again.start([again, beta]);
    await again.until(() => again.placements.laterStay("web", 1)?.generation === 3, "its own later word");
    expect(again.placements.laterStay("web", 3)).toBeUndefined();
    if (aheadMs !== 0) return;
    // The others learn the present state. They would ignore it under the older generation. A domain that the journal does
    // not know is not taken for a removed one.
    await beta.until(() => beta.placements.view("web")?.claim.state === "stopped", "web is off");
    await beta.until(() => beta.placements.view("lost")?.claim.state === "crashed", "lost does not run");
    await again.metadata.domains.remove("web", { sync: false });
    await again.placements.update("web");
    await beta.until(() => beta.placements.view("web") === undefined, "web was removed on purpose");
  },
);

it("a VM whose record a repair has lost is not taken for a removed one", async () => {
  const [alpha, beta] = (await met(2)) as [GossipHost, GossipHost];
  await has(alpha, "web", 1);
  await hears(beta, "web", alpha, 1);
  await alpha.metadata.domains.remove("web", { sync: false });
  Object.assign(alpha.metadata, { repaired: "metadata.before-repair-1" });
  await alpha.placements.updateAll();
  expect(alpha.placements.view("web")?.claim.state).toBe("crashed");
  await beta.until(() => beta.placements.view("web")?.claim.state === "crashed", "web does not run");
});

it("a host that starts in 1970 is heard and hears the others, also when it gets the time later", async () => {
  const [alpha, beta] = (await all.make(2)) as [GossipHost, GossipHost];
  beta.aheadMs = -Date.now();
  await Promise.all([alpha.start([alpha, beta]), beta.start([alpha, beta])]);
  await Promise.all(
    [alpha, beta].map((host) => host.until(() => host.membership.active().length === 1, "it")),
  );
  for (const generation of [1, 2]) {
    await Promise.all([has(alpha, "web", generation), has(beta, "db", generation)]);
    await Promise.all([hears(beta, "web", alpha, generation), hears(alpha, "db", beta, generation)]);
    if (generation === 1) expect(beta.clock.isSet).toBe(false);
    beta.aheadMs = 0;
  }
  expect([...alpha.offences(), ...beta.offences(), ...beta.clock.ahead()]).toEqual([]);
});

it("a host knows by how much the clock of another one is ahead, until that has changed", async () => {
  const [alpha, beta] = (await met(2)) as [GossipHost, GossipHost];
  alpha.aheadMs = 3_600_000;
  await has(alpha, "web", 1);
  await beta.untilLogged(() => beta.offences().length > 0, "a word was of the future");
  const [ahead] = beta.clock.ahead();
  expect(ahead?.host).toBe(alpha.id);
  expect(Math.round((ahead?.aheadMs ?? 0) / 60_000)).toBe(60);
  beta.aheadMs = 3_600_000 + 60_000;
  expect(beta.clock.ahead()).toEqual([]);
});

it("a host that starts with many domains scans its journal as often as with a few", async () => {
  const scansWith = async (count: number): Promise<number> => {
    const [alpha] = (await all.make(1)) as [GossipHost];
    await alpha.stop();
    const store = new CountingStore();
    const again = await all.again(alpha, store);
    const asked: string[] = [];
    again.placements.measureWith(async (domain) => {
      asked.push(domain);
      return [];
    });
    for (let number = 0; number < count; number++) {
      const off = domainRecord({ id: `d-${number}`, owner: again.id, generation: 2, state: "stopped" });
      await again.metadata.domains.put(off, { sync: false });
      const copy = { domain: off.id, host: "gamma", generation: 1, updatedAt: 1 };
      await again.metadata.replicas.put(copy, { sync: false });
    }
    store.scans = 0;
    await again.placements.start();
    const { scans } = store;
    expect(again.placements.views()).toHaveLength(count);
    // Only the data process can count what a copy lacks, and it does not know that of a domain that is off.
    expect(asked).toEqual([]);
    await all.stop();
    return scans;
  };
  expect(await scansWith(100)).toBe(await scansWith(2));
});

it("a revoked host's VM gives way to its successor, whichever a host hears of first", async () => {
  const [alpha, beta, gamma] = (await met(3)) as [GossipHost, GossipHost, GossipHost];
  const lost = randomUUID();
  const successor = successorId(lost, randomUUID());
  await has(alpha, lost, 3);
  await Promise.all([beta, gamma].map((host) => hears(host, lost, alpha, 3)));
  await alpha.stop();
  const revoke = (host: GossipHost): void => {
    host.meet([beta, gamma]);
    host.placements.forget(alpha.id);
  };
  revoke(beta);
  await has(beta, successor, 1);
  await hears(gamma, successor, beta, 1);
  expect(gamma.placements.view(lost)).toBeDefined();
  revoke(gamma);
  for (const { placements } of [beta, gamma])
    expect(placements.views().map(({ claim }) => claim.domain)).toEqual([successor]);
});
