/**
 * Signs and verifies failover votes, and reads them from the certificates in a VM's ownership history (FAILOVER.md §23.6).
 */

import { z } from "zod";
import { type Certificate, hex } from "../../../protocol/custody.ts";
import { quietly } from "../../../protocol/errors.ts";
import type { Election, Vote } from "../../../protocol/failover/state.ts";
import { Ordinal, StoredVotes } from "../../../storage/metadata/guard-repository.ts";
import type { HostSigner } from "../../transport/host-signer.ts";
import { verifyByHost } from "../../transport/signing.ts";

/** The fields that a voter signs when it votes to give the VM to the host `to`. */
export type Ballot = Pick<Election, "term" | "generation" | "from"> & { domain: string; to: string };

const LABEL = "sojourn vote 1";

/** The field that an election adds to `word`, the JSON text in an adoption's certificate. */
const Elected = z.object({
  election: z.object({ term: Ordinal, generation: Ordinal, from: z.string(), votes: StoredVotes }),
});

export function signVote(ballot: Ballot, sign: HostSigner): string {
  return hex(sign(octetsOf(ballot)));
}

export function isVote(ballot: Ballot, { host, signature }: Vote): boolean {
  return (
    /^[0-9a-f]{128}$/.test(signature) && verifyByHost(host, octetsOf(ballot), Buffer.from(signature, "hex"))
  );
}

/** Sorts the certificate's voters by whether their signatures are valid; undefined if it records no election. */
export function votersOf(certificate: Certificate): { valid: string[]; forged: string[] } | undefined {
  const { domain, to } = certificate;
  const election = electionOf(certificate);
  if (election === undefined) return undefined;
  const { valid = [], forged = [] } = Object.groupBy(election.votes, (vote) =>
    isVote({ ...election, domain, to }, vote) ? "valid" : "forged",
  );
  return { valid: valid.map(({ host }) => host), forged: forged.map(({ host }) => host) };
}

/** Whether the certificate records an election in which `host` has signed a vote for the adopter. */
export function hasVoteOf(certificate: Certificate, host: string): boolean {
  const { domain, to } = certificate;
  const election = electionOf(certificate);
  const vote = election?.votes.find((each) => each.host === host);
  return election !== undefined && vote !== undefined && isVote({ ...election, domain, to }, vote);
}

function electionOf({ kind, word }: Certificate): z.infer<typeof Elected>["election"] | undefined {
  return kind === "adopted" ? Elected.safeParse(quietly(() => JSON.parse(word))).data?.election : undefined;
}

function octetsOf({ domain, term, generation, from, to }: Ballot): Uint8Array {
  return Buffer.from(JSON.stringify([LABEL, domain, term, generation, from, to]));
}
