/**
 * Tests a member that lies about where domains are, by gossip or to a single host, over real networks on loopback.
 * Hosts must believe only records that are signed by the host that they are about. They must not forward false ones,
 * and must log who sent them.
 */

import { afterEach, describe, expect, it } from "vitest";
import {
  joinPlacement,
  PLACEMENT_SIZE_MAX,
  type Placement,
  placementBytes,
} from "../../../../protocol/placement.ts";
import {
  encodePlacementMessage,
  PLACEMENT_PROTOCOL,
  PLACEMENT_TOPIC,
} from "../../../../protocol/placement-messages.ts";
import { DOMAINS_PER_HOST_MAX, GENERATION_JUMP_MAX } from "../../../../protocol/placement-table.ts";
import { domainRecord } from "../../../contract/metadata-records.ts";
import { type GossipHost, GossipHosts, type LogLine } from "../peers/gossip-hosts.ts";

const all = new GossipHosts();
afterEach(() => all.stop());

const DAY_MS = 24 * 60 * 60_000;

/**
 * Starts three members of a cluster. `alpha` has the domain `web` under generation 3 (its third stay on a host), and
 * all members know that. `evil` is the member that will lie about domains.
 */
async function scene(): Promise<{ alpha: GossipHost; beta: GossipHost; evil: GossipHost; web: Placement }> {
  const hosts = await all.make(3);
  const [alpha, beta, evil] = hosts as [GossipHost, GossipHost, GossipHost];
  await Promise.all(hosts.map((host) => host.start(hosts)));
  await Promise.all(hosts.map((host) => host.until(() => host.membership.active().length === 2, "all live")));
  // The hosts share one thread. While it checks thousands of signatures, they would take each other for dead, and drop
  // their connections with the messages in them.
  await Promise.all(hosts.map((host) => host.membership.stop()));
  await alpha.metadata.domains.put(domainRecord({ id: "web", name: "web", owner: alpha.id, generation: 3 }), {
    sync: false,
  });
  await alpha.placements.update("web");
  // Connect evil directly with both hosts, so that it sends its lies itself.
  for (const host of [alpha, beta]) await evil.links.connect(host.id, PLACEMENT_PROTOCOL);
  for (const host of [beta, evil]) {
    await host.until(() => host.placements.view("web") !== undefined, "web is on alpha");
  }
  // Let evil publish a true record first, and wait until the others have it. This shows that gossip from evil reaches
  // them.
  await evil.metadata.domains.put(domainRecord({ id: "own", name: "own", owner: evil.id, generation: 1 }), {
    sync: false,
  });
  await evil.placements.update("own");
  for (const host of [alpha, beta]) {
    await host.until(() => host.placements.view("own") !== undefined, "own is on evil");
  }
  return { alpha, beta, evil, web: beta.placements.view("web")!.claim };
}

function signedBy(host: GossipHost, said: Placement): Uint8Array {
  const octets = placementBytes(said);
  return joinPlacement(said, { octets, signature: host.sign(octets) }).octets;
}

/** Returns a record which says that `host` has the domain `lie`. `said` changes fields of the record. */
function wordOf(host: GossipHost, said: Partial<Placement>): Placement {
  const nowMs = Date.now();
  return {
    domain: "lie",
    name: "lie",
    host: host.id,
    hostName: host.name,
    generation: 1,
    state: "running",
    memoryBytes: 4096,
    vbds: [],
    replicas: [],
    seq: nowMs,
    timeMs: nowMs,
    ...said,
  };
}

function publish(evil: GossipHost, ...records: Uint8Array[]): void {
  evil.network.gossip.publish(PLACEMENT_TOPIC, encodePlacementMessage({ type: "records", records }));
}

/**
 * Repeats the lie until all of these hosts have logged who told it. Repeating is necessary: a host that rejects a lie
 * does not forward it, so others may not get it.
 */
async function named(
  hosts: readonly GossipHost[],
  { evil, kind, lies }: { evil: GossipHost; kind: string; lies: () => Uint8Array[] },
): Promise<void> {
  const isNamed = (host: GossipHost): boolean =>
    host.offences().some((line) => line.offender === evil.id && line.kind === kind);
  const lying = setInterval(() => publish(evil, ...lies()), 1000);
  publish(evil, ...lies());
  await Promise.all(
    hosts.map((host) => host.untilLogged(() => isNamed(host), `evil is named for ${kind}`)),
  ).finally(() => clearInterval(lying));
}

type Lie = (evil: GossipHost, web: Placement) => Uint8Array[];

describe("if a member gossips false records of domains", () => {
  it.each<[what: string, kind: string, lie: Lie]>([
    [
      "a record in another host's name",
      "forged",
      (evil, web) => [signedBy(evil, { ...web, seq: web.seq + 1 })],
    ],
    ["a record above the maximum size", "malformed", () => [new Uint8Array(PLACEMENT_SIZE_MAX + 1)]],
    ["data that is no record", "malformed", () => [new Uint8Array(300).fill(7)]],
    [
      "a record with tomorrow's date",
      "future-dated",
      (evil) => [signedBy(evil, wordOf(evil, { timeMs: Date.now() + DAY_MS }))],
    ],
    [
      "a record with tomorrow's number",
      "future-dated",
      (evil) => [signedBy(evil, wordOf(evil, { seq: Date.now() + DAY_MS }))],
    ],
    [
      "a removed VM that still has disks",
      "contradiction",
      (evil) => [signedBy(evil, wordOf(evil, { state: "gone", vbds: [{ name: "root", sizeBytes: 4096 }] }))],
    ],
    [
      "a generation far above the present one",
      "generation-jump",
      (evil) => [signedBy(evil, wordOf(evil, { domain: "web", generation: 4 + GENERATION_JUMP_MAX }))],
    ],
  ])("%s is not believed, and the log names the member that sent it", async (_, kind, lie) => {
    const { alpha, beta, evil, web } = await scene();
    await named([alpha, beta], { evil, kind, lies: () => lie(evil, web) });
    for (const host of [alpha, beta]) {
      expect(host.placements.view("web")).toEqual({ claim: web, others: [] });
      expect(host.placements.view("lie")).toBeUndefined();
    }
  });

  it("two different records with one number get their sender named, and all hosts keep the same one", async () => {
    const { alpha, beta, evil } = await scene();
    const one = wordOf(evil, { memoryBytes: 1 });
    const lies = () => [signedBy(evil, one), signedBy(evil, { ...one, memoryBytes: 2 })];
    await named([alpha, beta], { evil, kind: "two-words", lies });
    expect(alpha.placements.view("lie")).toEqual(beta.placements.view("lie"));
  });

  it("a member that sends another host's records is named in the log, and an old record changes nothing", async () => {
    const { alpha, beta, evil, web } = await scene();
    let seq = web.seq;
    const lies = () => [
      signedBy(alpha, { ...web, seq: web.seq - 1, name: "older" }),
      signedBy(alpha, { ...web, seq: ++seq, name: "newer" }),
    ];
    const names: (string | undefined)[] = [];
    beta.placements.onChange(() => names.push(beta.placements.view("web")?.claim.name));
    await named([beta], { evil, kind: "replay", lies });
    expect(names).toContain("newer");
    expect(names).not.toContain("older");
    // The old record was sent back to the host that it is about. That host must answer with its present one.
    const isTrue = (): boolean => beta.placements.view("web")?.claim.name === "web";
    await beta.until(isTrue, "web is called web");
  });

  it("a member that keeps on sending records in another host's name is ignored, and the others are heard", async () => {
    const { alpha, beta, evil, web } = await scene();
    for (let index = 0; index < 30; index++) {
      publish(evil, signedBy(evil, { ...web, seq: web.seq + 1 + index }));
    }
    const isIgnored = (host: GossipHost): boolean =>
      host.offences().some(({ about, kind, offender }) => {
        return about === "gossip" && kind === "ignored" && offender === evil.id;
      });
    await alpha.untilLogged(() => isIgnored(alpha), "evil is ignored");
    await beta.metadata.domains.put(domainRecord({ id: "new", name: "new", owner: beta.id, generation: 1 }), {
      sync: false,
    });
    await beta.placements.update("new");
    await alpha.until(() => alpha.placements.view("new") !== undefined, "new is on beta");
    expect(alpha.placements.view("web")).toEqual({ claim: web, others: [] });
  });
});

describe("if a member sends too much", () => {
  /** Returns `count` messages, each with evil's records of 40 new domains. */
  function manyDomains(evil: GossipHost, count: number): Uint8Array[] {
    return Array.from({ length: count }, (_, message) => {
      const said = Array.from({ length: 40 }, (_, next) => wordOf(evil, { domain: `d${message}.${next}` }));
      return encodePlacementMessage({ type: "records", records: said.map((each) => signedBy(evil, each)) });
    });
  }

  function untilFlooded(host: GossipHost, evil: GossipHost): Promise<void> {
    const isFlood = ({ about, kind, offender }: LogLine): boolean =>
      about === "placement" && kind === "flood" && offender === evil.id;
    return host.untilLogged(() => host.offences().some(isFlood), "evil is named for flood");
  }

  it("a member that gossips thousands of records at once is named, although they fit into its share", async () => {
    const { alpha, beta, evil } = await scene();
    // Only records that arrive by gossip count. In a comparison with beta, alpha could get them earlier.
    await Promise.all([beta.placements.stop(), evil.placements.stop()]);
    for (const message of manyDomains(evil, 100)) evil.network.gossip.publish(PLACEMENT_TOPIC, message);
    await untilFlooded(alpha, evil);
    expect(alpha.placements.views().length).toBeLessThan(DOMAINS_PER_HOST_MAX);
  });

  it("a member that tells of thousands of domains fills its own share of the records, and no other's", async () => {
    const { alpha, beta, evil, web } = await scene();
    // Otherwise evil would get its lies back, and withdraw them.
    await evil.placements.stop();
    const connection = await evil.links.connect(alpha.id, PLACEMENT_PROTOCOL);
    const channel = await connection.open(PLACEMENT_PROTOCOL);
    for (const message of manyDomains(evil, Math.ceil(DOMAINS_PER_HOST_MAX / 40)))
      await channel.send(message);
    await untilFlooded(alpha, evil);
    const ofEvil = alpha.placements.views().filter(({ claim }) => claim.host === evil.id);
    expect(ofEvil).toHaveLength(DOMAINS_PER_HOST_MAX);
    await beta.metadata.domains.put(domainRecord({ id: "new", name: "new", owner: beta.id, generation: 1 }), {
      sync: false,
    });
    await beta.placements.update("new");
    await alpha.until(() => alpha.placements.view("new") !== undefined, "new is on beta");
    expect(alpha.placements.view("web")).toEqual({ claim: web, others: [] });
  });

  it("a member that sends a host a frame above the maximum size loses its channel", async () => {
    const { alpha, evil } = await scene();
    const connection = await evil.links.connect(alpha.id, PLACEMENT_PROTOCOL);
    const channel = await connection.open(PLACEMENT_PROTOCOL);
    await channel.send(new Uint8Array(1 << 20).fill(1));
    await expect(channel.frames().next()).rejects.toMatchObject({ code: "NETWORK_LOST" });
    expect(alpha.offences()).toMatchObject([{ offender: evil.id, kind: "malformed" }]);
  });
});
