/**
 * Collects the evidence for adoptions by hosts that, as far as this host knows, never had a copy of the VM (OWNERSHIP.md
 * §15.4). The VM may have got new replicas while this host was down, or since the VM left it.
 */

import type { SignedCertificate } from "../../../protocol/custody.ts";
import type { Vouchers } from "../../../protocol/custody-claim.ts";
import type { RecoveryAsker } from "./requests.ts";
import { hasVoteOf } from "./votes.ts";

export type VouchersDeps = {
  self: string;
  asker: Pick<RecoveryAsker, "claims">;
  isMember(host: string): boolean;
};

/** Only this many recent adoptions are checked, because the sender controls the length of the chain. */
const ADOPTIONS_MAX = 8;
const ANSWER_WITHIN_MS = 3_000;

/** Collects evidence for the adoptions after `held`, the VM's generation in this host's records. */
export async function vouchersOf(
  { self, asker, isMember }: VouchersDeps,
  { domain, chain, held }: { domain: string; chain: readonly SignedCertificate[]; held: number },
): Promise<Vouchers> {
  const adoptions = chain
    .map(({ certificate }) => certificate)
    .filter(({ kind, generation }) => kind === "adopted" && generation > held)
    .slice(-ADOPTIONS_MAX);
  const formerOwners = new Set(adoptions.map(({ from }) => from));
  const ask = async (by: string): Promise<Vouchers["named"]> => {
    // A host that does not answer gives no evidence for the adoption.
    const [claim] = await asker.claims(by, [domain], AbortSignal.timeout(ANSWER_WITHIN_MS)).catch(() => []);
    return claim === undefined ? [] : [{ by, owner: claim.owner }];
  };
  const named = await Promise.all(
    [...formerOwners].filter((host) => host !== self && isMember(host)).map(ask),
  );
  return {
    elected: adoptions.filter((adoption) => hasVoteOf(adoption, self)).map(({ to }) => to),
    named: named.flat(),
  };
}
