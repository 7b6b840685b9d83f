/**
 * Before a migration writes to this host's copy of a VM, the source must prove that it owns the VM (OWNERSHIP.md
 * §15.8). The proof is the VM's signed ownership history (chain of custody): one certificate for each move between
 * hosts, signed by both. If the source lacks certificates, this host asks the earlier owners, since each of them signed
 * the certificate of its own handover.
 */

import { setTimeout as pause } from "node:timers/promises";
import { type CustodyCrypto, merged, type SignedCertificate } from "../../../protocol/custody.ts";
import { unprovedArrival } from "../../../protocol/custody-claim.ts";
import { NOBODY } from "../../../protocol/recovery.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { Clock } from "../../system/clock.ts";
import { custodyCrypto } from "../../transport/certificates.ts";
import type { CustodyKeeper, ShownChain } from "./custody-keeper.ts";
import { type VouchersDeps, vouchersOf } from "./vouchers.ts";

export type ArrivalDeps = VouchersDeps & {
  metadata: Pick<Metadata, "domains" | "terms" | "exports">;
  custody: Pick<CustodyKeeper, "chain" | "shownBy">;
  clock: Pick<Clock, "nowMs">;
  members(): readonly string[];
};

/** The source of a migration to this host. `generation` is the VM's generation there. */
export type ArrivalSource = { owner: string; generation: number };

/**
 * How long this host repeats its request to the source of a migration. The migration may have begun before the two
 * hosts have a control connection.
 */
const SOURCE_WITHIN_MS = 10_000;
const RETRY_MS = 250;
/** How many earlier owners are asked for certificates (signed records of the VM's moves) that the source lacks. */
const GIVERS_MAX = 4;

const NOTHING_SHOWN: ShownChain = { chain: [], crypto: { ...custodyCrypto, verify: () => false } };

/** Returns the reason why the source has not proved that it owns the VM; undefined if it has proved it. */
export async function doubtOfArrival(
  deps: ArrivalDeps,
  { domain, source }: { domain: string; source: ArrivalSource },
): Promise<string | undefined> {
  const { self, metadata, custody, isMember } = deps;
  const record = await metadata.domains.get(domain);
  const recorded = record && { owner: record.owner, generation: record.generation };
  const terms = await metadata.terms.get(domain);
  // The replication schedules name the hosts that keep replicas. Any source can send schedules, so trust only those of
  // the recorded owner, and this host's own.
  const isTrusted = terms !== undefined && [record?.owner, self].includes(terms.owner);
  const keepers = isTrusted ? terms.schedules.map(({ host }) => host) : [];
  // Any member may have imported an exported file.
  if ((await metadata.exports.list(domain)).length > 0) keepers.push(...deps.members());
  const facts = { domain, source, self, recorded, keepers, known: await custody.chain(domain) };
  // First judge without any proof from the source. If this host's own records name the source as the VM's owner, that
  // is enough.
  let unprovedReason = judge(NOTHING_SHOWN, facts);
  if (unprovedReason === undefined) return undefined;
  const shown = await askSource(deps, { domain, host: source.owner });
  let all: ShownChain = shown ?? NOTHING_SHOWN;
  unprovedReason = shown === undefined ? "it did not send the VM's ownership history" : judge(all, facts);
  const asked = new Set([self, source.owner, NOBODY]);
  let giver = recorded?.owner;
  while (unprovedReason !== undefined && giver !== undefined && !asked.has(giver) && isMember(giver)) {
    if (asked.size >= GIVERS_MAX + 3) break;
    asked.add(giver);
    const told = await custody.shownBy(giver, domain);
    if (told === undefined) break;
    all = joinedChains(all, told, domain);
    unprovedReason = judge(all, facts);
    giver = told.chain.at(-1)?.certificate.to;
  }
  if (unprovedReason === undefined || shown === undefined) return unprovedReason;
  const vouchers = await vouchersOf(deps, { domain, chain: all.chain, held: recorded?.generation ?? 0 });
  return judge(all, { ...facts, vouchers });
}

function judge(
  { chain, crypto }: ShownChain,
  facts: Parameters<typeof unprovedArrival>[1],
): string | undefined {
  return unprovedArrival(chain, facts, crypto);
}

async function askSource(
  { custody, clock }: ArrivalDeps,
  { domain, host }: { domain: string; host: string },
): Promise<ShownChain | undefined> {
  const deadlineMs = clock.nowMs() + SOURCE_WITHIN_MS;
  for (;;) {
    const shown = await custody.shownBy(host, domain);
    if (shown !== undefined || clock.nowMs() >= deadlineMs) return shown;
    await pause(RETRY_MS);
  }
}

/** Joins two copies of a VM's signed ownership history. Returns `one` alone if the two copies contradict each other. */
function joinedChains(one: ShownChain, other: ShownChain, domain: string): ShownChain {
  const crypto: CustodyCrypto = {
    hash: custodyCrypto.hash,
    verify: (...signature) => one.crypto.verify(...signature) || other.crypto.verify(...signature),
  };
  const { chain, problems }: { chain: readonly SignedCertificate[]; problems: readonly string[] } = merged(
    one.chain,
    other.chain,
    { domain, crypto },
  );
  return problems.length === 0 ? { chain, crypto } : one;
}
