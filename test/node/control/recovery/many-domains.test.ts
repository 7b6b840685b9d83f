/** Tests what the start of a host with many domains costs: questions to other hosts, and reads of the database. */

import { afterEach, expect, test } from "vitest";
import { Peers } from "../../../../node/control/peers/peers.ts";
import { Recovery } from "../../../../node/control/recovery/recovery.ts";
import {
  answerRecovery,
  RECOVERY_PROTOCOL,
  type RecoveryAnswers,
} from "../../../../node/control/recovery/requests.ts";
import type { DataSide } from "../../../../node/ipc/data-side.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { certify, countersigned } from "../../../../node/transport/certificates.ts";
import type { Testimony } from "../../../../protocol/recovery.ts";
import { domainRecord } from "../../../contract/metadata-records.ts";
import { CountingStore } from "../../../storage/blocks/counting-store.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";
import { NO_LABELS } from "../labels/no-labels.ts";
import { type GossipHost, GossipHosts } from "../peers/gossip-hosts.ts";

const all = new GossipHosts();
let recovery: Recovery | undefined;
afterEach(async () => {
  await recovery?.stop();
  await all.stop();
});

type Costs = { reads: number; looks: number; questions: string[] };

/**
 * Starts the recovery of a host that has `count` domains which came from another host, and as many old copies of
 * domains that went there. Returns what that has cost when the other host has got all signatures.
 */
async function startWith(count: number, { rival }: { rival?: string } = {}): Promise<Costs> {
  const [alpha, beta] = (await all.make(2)) as [GossipHost, GossipHost];
  await Promise.all([alpha.start([alpha, beta]), beta.start([alpha, beta])]);
  const store = new CountingStore();
  const metadata = new MemoryMetadata(store);
  const [off, now] = [{ state: "stopped", generation: 2 } as const, { sync: false }];
  for (let number = 0; number < count; number++) {
    const [domain, old] = [`came-${number}`, `went-${number}`];
    await metadata.domains.put(domainRecord({ ...off, id: domain, name: domain, owner: alpha.id }), now);
    await metadata.domains.put(
      domainRecord({ ...off, id: old, name: old, owner: beta.id, state: "away" }),
      now,
    );
    await metadata.replicas.put({ domain, host: beta.id, generation: 1, updatedAt: 1 }, now);
    const facts = { kind: "handover", domain, generation: 2, from: beta.id, to: alpha.id } as const;
    const given = certify(
      { ...facts, timeMs: 1, word: "", before: undefined, written: undefined },
      { self: beta.id, sign: beta.sign },
    );
    await metadata.custody.put([countersigned(given, { self: alpha.id, sign: alpha.sign })], now);
  }
  const costs: Costs = { reads: 0, looks: 0, questions: [] };
  const told = new Set<string>();
  const isTold = Promise.withResolvers<void>();
  const claimOf = (domain: string): Testimony["claim"] =>
    domain === rival ? { owner: beta.id, generation: 3 } : { owner: alpha.id, generation: 2 };
  await answerRecovery(beta.network, {
    claims: async ({ domains }) => {
      costs.questions.push("claims");
      return domains.map((domain) => claimOf(domain) ?? null);
    },
    custody: async (domain) => {
      costs.questions.push(`custody ${domain}`);
      const nothing = { outgoing: undefined, incoming: undefined, replica: undefined };
      const testimony = { ...nothing, host: beta.id, guest: "none", isStopped: false } as const;
      return { testimony: { ...testimony, claim: claimOf(domain) }, description: undefined };
    },
    chain: async () => [],
    signed: async ({ certificates }) => {
      costs.questions.push("signed");
      for (const { certificate } of certificates) told.add(certificate.domain);
      if (told.size === count) isTold.resolve();
    },
  } satisfies Partial<RecoveryAnswers> as unknown as RecoveryAnswers);
  const { links, membership, placements, clock } = alpha;
  const peers = new Peers({ links, clock: systemClock, log: NO_LOG });
  const data = {
    status: {
      reportAll: async (asked: readonly unknown[]) => {
        costs.looks += 1;
        return asked.map(() => ({ hypervisorState: "shutoff", lacking: [] }));
      },
    },
    recovery: { testify: async () => ({ host: alpha.id, guest: "none" }) },
  } as unknown as DataSide;
  recovery = Recovery.over(
    { links, membership, placements, peers, labels: NO_LABELS } as Parameters<typeof Recovery.over>[0],
    {
      hostName: "alpha",
      dataDir: "/var/lib/sojourn",
      isExcluded: () => false,
      metadata,
      clock,
      log: NO_LOG,
      data: () => data,
      identity: { privateKey: alpha.privateKey, hostId: alpha.id },
    },
  );
  // The time for the first answer includes no dial then.
  await links.connect(beta.id, RECOVERY_PROTOCOL, AbortSignal.timeout(60_000));
  store.reads = 0;
  await recovery.start();
  await isTold.promise;
  costs.reads = store.reads;
  await recovery.stop();
  await all.stop();
  return costs;
}

test("the start of a host with many domains asks each other host once, and the database as often as with a few", async () => {
  const few = await startWith(2);
  expect(few).toMatchObject({ looks: 1, questions: ["claims", "signed"] });
  const many = await startWith(40);
  expect(many.reads).toBe(few.reads);
  // A message has at most 16 signatures.
  expect(many).toMatchObject({ looks: 1, questions: ["claims", "signed", "signed", "signed"] });
});

test("a domain that the other host claims is looked at by itself", async () => {
  const { questions } = await startWith(20, { rival: "came-7" });
  const single = questions.filter((question) => question.startsWith("custody"));
  expect(new Set(single)).toEqual(new Set(["custody came-7"]));
});
