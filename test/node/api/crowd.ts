/**
 * Makes a cluster ten times as large as usual, with real records: this host knows many others, and each of them has
 * domains.
 */

import { generateKeyPair } from "@libp2p/crypto/keys";
import { peerIdFromPrivateKey } from "@libp2p/peer-id";
import { LastBackups } from "../../../node/api/backups/last-backups.ts";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { EventLog } from "../../../node/api/events/event-log.ts";
import { apiHandlers } from "../../../node/api/methods.ts";
import { MigrationBook } from "../../../node/api/migrations/migration-book.ts";
import type { ApiHandlers } from "../../../node/contract/api.ts";
import { ClusterClock } from "../../../node/control/membership/cluster-clock.ts";
import { Peers } from "../../../node/control/peers/peers.ts";
import { systemClock } from "../../../node/system/clock.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import { hostSigner } from "../../../node/transport/host-signer.ts";
import { joinPlacement, type Placement, placementBytes } from "../../../protocol/placement.ts";
import type { GossipHosts } from "../control/peers/gossip-hosts.ts";

export type Crowd = { hosts: number; domainsEach: number };

export const USER_CALL: Parameters<ApiHandlers["status"]>[1] = {
  emit: () => undefined,
  signal: new AbortController().signal,
  caller: { kind: "user", name: "anna" },
};

/** Returns the control API of a host that knows `hosts - 1` others. */
export async function crowdHandlers(all: GossipHosts, { hosts, domainsEach }: Crowd): Promise<ApiHandlers> {
  const [alpha] = await all.make(1);
  if (alpha === undefined) throw new Error("there is no host");
  const keys = await Promise.all(Array.from({ length: hosts - 1 }, () => generateKeyPair("Ed25519")));
  const members = keys.map((key, index) => ({
    id: peerIdFromPrivateKey(key).toString(),
    name: `host-${index + 1}`,
  }));
  alpha.membership.setMembers(members.map(({ id }) => id));
  const timeMs = Date.now();
  for (const [index, key] of keys.entries()) {
    const sign = hostSigner(key);
    const { id: host, name: hostName } = members[index]!;
    const { id: copyOn } = members[(index + 1) % members.length]!;
    for (let number = 0; number < domainsEach; number++) {
      const domain = `domain-${index}-${number}`;
      const said: Placement = {
        domain,
        name: domain,
        host,
        hostName,
        generation: 3,
        state: "running",
        memoryBytes: 1 << 30,
        vbds: [{ name: "root", sizeBytes: 1 << 32 }],
        replicas: [{ host: copyOn, generation: 2, atMs: timeMs, dirtyBlocks: 512 }],
        seq: timeMs + number,
        timeMs,
      };
      const octets = placementBytes(said);
      const signed = Buffer.from(joinPlacement(said, { octets, signature: sign(octets) }).octets);
      const { generation, state, seq } = said;
      await alpha.metadata.placements.put(
        {
          domain,
          name: domain,
          host,
          hostName,
          generation,
          state,
          seq,
          updatedAt: timeMs,
          from: host,
          signed: signed.toString("base64"),
        },
        { sync: false },
      );
    }
  }
  await alpha.placements.start();
  const peers = new Peers({ links: alpha.links, clock: systemClock, log: NO_LOG });
  peers.setMembers(members.map(({ id, name }) => ({ host: id, name, addresses: { control: [], data: [] } })));
  const { metadata, membership, placements } = alpha;
  const migrations = new MigrationBook(Date.now);
  const known = { hostName: alpha.name, membership, placements, peers, migrations };
  const deps = {
    ...known,
    self: alpha.id,
    dataDir: ".",
    labels: alpha.labels,
    metadata,
    startedAtMs: Date.now(),
    cluster: { list: () => undefined },
    eventLog: new EventLog({ ...known, now: Date.now }),
    addresses: () => [],
    domainCount: async () => 0,
    freeBytes: async () => 0,
    singleCopy: { has: () => false },
    hypervisors: async () => [],
    warnings: async () => [],
    httpUrl: () => undefined,
    httpTaken: () => undefined,
    clock: new ClusterClock(systemClock),
    narrowPaths: () => [],
    reach: { wayTo: () => undefined, usedRelays: () => [], usage: {} },
    isHidden: () => false,
    space: { freeBytes: async () => 1e12, folders: async () => [] },
    runWhileUp: () => undefined,
    versions: { survey: async () => [] },
    recovery: { isExcluded: () => false },
    portsProblem: () => undefined,
    maintain: { store: { records: new Map() }, wallMs: Date.now },
    networks: { all: () => [], orphans: async () => [] },
    data: () => ({ status: { problemOf: async () => undefined } }),
  };
  const failover = { look: () => undefined, domains: [], claims: new Map() };
  const whole = { ...deps, failover } as unknown as ApiDeps;
  return apiHandlers(whole, new LastBackups(whole));
}
