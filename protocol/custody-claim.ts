/**
 * Decides whether another host's ownership history (a chain of signed certificates, one for each handover of a VM)
 * proves that the VM went to that host (OWNERSHIP.md §15.4). This host ends its own guest, or lets a migration write to
 * its copy of the VM, only with such a proof. Reports from other hosts are merely a reason to ask for the chain.
 */

import { type CustodyCrypto, certificateId, type SignedCertificate, verifyChain } from "./custody.ts";
import type { DomainId, HostId } from "./messages.ts";
import { NOBODY } from "./recovery.ts";
import type { Generation } from "./units.ts";

/** Evidence from outside this host's records that a host which adopted the VM had a copy of it. */
export type Vouchers = {
  /** Hosts for which this host has voted in an election of the VM's failover. */
  readonly elected: readonly HostId[];
  /** Host `by` says that `owner` owns the VM. Counts only if the adoption took the VM from `by`. */
  readonly named: readonly { readonly by: HostId; readonly owner: HostId }[];
};

export type ClaimFacts = {
  readonly domain: DomainId;
  /** The host that claims the VM, and the generation that it claims, which is higher than `held`. */
  readonly claim: { readonly owner: HostId; readonly generation: Generation };
  readonly self: HostId;
  /** The VM's generation according to this host's records: a number that each handover of the VM raises by one. */
  readonly held: Generation;
  /** The VM's owner as recorded on this host. If not given, this host (`self`) owns it. */
  readonly holder?: HostId;
  /** The VM's ownership history as this host has stored it. */
  readonly known: readonly SignedCertificate[];
  /** Hosts that, according to this host's records, had the VM or a copy of it. */
  readonly hadIt: readonly HostId[];
  readonly vouchers?: Vouchers;
};

/**
 * Checks whether `shown`, the ownership history that another host sent, proves that the VM went to that host. Returns
 * undefined if it does, else the reason why not. The chain has a certificate for each handover. It must be valid, end
 * with the claim, and continue from what this host knows. After that point, each certificate must come from the host
 * that received the VM in the certificate before. The exception is an adoption (an operator made a host the owner), by
 * a host that once had the VM, or for which this host or the former owner vouches.
 */
export function unprovedReasonOf(
  shown: readonly SignedCertificate[],
  { domain, claim, self, held, holder: owner = self, known, hadIt, vouchers }: ClaimFacts,
  crypto: CustodyCrypto,
): string | undefined {
  const [problem] = verifyChain(shown, crypto).problems;
  if (problem !== undefined) return problem;
  const chain = shown.map(({ certificate }) => certificate);
  const last = chain.at(-1);
  if (last === undefined) return "it shows no certificate";
  if (last.domain !== domain) return "its certificates are about another VM";
  if (last.generation !== claim.generation || last.to !== claim.owner) {
    return `its certificates end with generation ${last.generation} of ${last.to}`;
  }
  const ours = new Set(known.map(({ certificate }) => certificateId(certificate, crypto)));
  const fork = chain.findLastIndex((certificate) => ours.has(certificateId(certificate, crypto)));
  const before = chain.slice(0, fork + 1);
  // The certificates that are new here: those after the last known one, or else those above generation `held`.
  const after = fork < 0 ? chain.filter(({ generation }) => generation > held) : chain.slice(fork + 1);
  if (fork < 0 && after.length === 0) return `it shows no certificate of a generation after ${held}`;
  const other = owner === self ? undefined : chain.find(({ generation }) => generation === held);
  if (other !== undefined && other.to !== owner && other.kind !== "adopted") {
    return `generation ${held} went to ${owner}, not to ${other.to}`;
  }
  const rival = known.find(({ certificate }) => certificate.generation > (before.at(-1)?.generation ?? held));
  let given = before.at(-1);
  let holder = given?.to ?? owner;
  const had = new Set([self, owner, ...hadIt, ...before.flatMap(({ from, to }) => [from, to])]);
  for (const certificate of after) {
    const { generation, kind, from, to } = certificate;
    if (kind === "adopted") {
      const isVouchedFor =
        vouchers?.elected.includes(to) ||
        vouchers?.named.some(({ by, owner: named }) => by === holder && [to, claim.owner].includes(named));
      if (!had.has(to) && !isVouchedFor)
        return `generation ${generation} was adopted by ${to}, which never had the VM`;
    } else {
      if (from !== holder)
        return `generation ${generation} was handed over by ${from}, but ${holder} owned the VM`;
      if (kind === "taken back" && given?.from !== to) return `${to} never owned generation ${generation}`;
      // According to this certificate, the VM was handed over to this host, and its source then took it back. This host
      // has no record of such a handover, so refuse.
      if (kind === "taken back" && from === self)
        return `this host has no record of giving generation ${generation} back`;
      // This host knows another certificate (`rival`) for the same handover, which gave the VM to another host. No host
      // may give a VM away twice, so refuse. An adoption is an exception: an operator ordered it, and the host that had
      // the VM did not sign it.
      const isSecond = certificate === after[0] && rival !== undefined;
      if (isSecond && rival.certificate.kind !== "adopted") {
        return `generation ${rival.certificate.generation} was given to ${rival.certificate.to} already`;
      }
    }
    given = certificate;
    holder = to;
    had.add(to);
  }
  return undefined;
}

export type ArrivalFacts = Pick<ClaimFacts, "domain" | "self" | "known" | "vouchers"> & {
  /** Hosts that keep a replica of the VM (`sojourn protect`), according to its owner. They may have adopted the VM. */
  readonly keepers?: readonly HostId[];
  /** The source of a migration to this host, and the VM's generation there. */
  readonly source: ClaimFacts["claim"];
  /** The VM's owner and generation as recorded on this host; undefined if this host has no record of the VM. */
  readonly recorded: ClaimFacts["claim"] | undefined;
};

/**
 * Returns why the source of a migration may not overwrite this host's copy of the VM; undefined if it may. If the
 * source is the last owner that this host knows, it needs no proof. Any other source has to show an ownership history
 * (a signed certificate for each handover) that leads from that owner to the source. If this host has no record of the
 * VM, or its journal was repaired, the chain has to continue from a certificate that this host signed itself.
 */
export function unprovedArrival(
  shown: readonly SignedCertificate[],
  { domain, source, self, recorded, known, keepers = [], vouchers }: ArrivalFacts,
  crypto: CustodyCrypto,
): string | undefined {
  if (recorded?.owner === source.owner) return undefined;
  const isOwnerKnown = recorded !== undefined && recorded.owner !== NOBODY;
  const signedHere = shown.filter((signed) => isSignedBy(signed, self));
  if (recorded === undefined && signedHere.length === 0) {
    return "this host has no record of the VM, and has signed none of its certificates";
  }
  const facts = {
    domain,
    claim: source,
    self,
    hadIt: keepers,
    ...(vouchers && { vouchers }),
    held: Math.min(recorded?.generation ?? 0, source.generation - 1),
    known: isOwnerKnown ? known : [...known, ...signedHere],
    ...(isOwnerKnown && { holder: recorded.owner }),
  };
  return unprovedReasonOf(shown, facts, crypto);
}

/** Whether the certificate has a signature by `host`. Only `verifyChain` checks that it is valid. */
function isSignedBy({ certificate, fromSignature, toSignature }: SignedCertificate, host: HostId): boolean {
  const { from, to } = certificate;
  return (from === host && fromSignature !== undefined) || (to === host && toSignature !== undefined);
}
