/**
 * Checks the rule of OWNERSHIP.md §15.8 in the model. A host that has a copy of the domain lets an honest source write
 * to it, if the source shows its complete chain of custody (the signed record of all handovers). It never believes a
 * source that has not had the domain.
 */

import { certify } from "../../node/transport/certificates.ts";
import type { SignedCertificate } from "../../protocol/custody.ts";
import { unprovedArrival } from "../../protocol/custody-claim.ts";
import { crypto, signerOf } from "./custody.ts";
import { DOMAIN_ID } from "./domain.ts";
import type { Move } from "./moves.ts";
import { type Draft, type Host, type HostName, mayHappen, Violation, type World } from "./state.ts";

/** A member of the cluster that never takes part in a migration of the domain, but claims to have the domain. */
const LIAR = "M";

type Source = { owner: string; generation: number };

function unprovedReasonOf(
  { name, journal: { domain, custody = [] } }: Host,
  source: Source,
  shown: readonly SignedCertificate[],
): string | undefined {
  const facts = { domain: DOMAIN_ID, source, self: name, recorded: domain, known: custody };
  return unprovedArrival(shown, facts, crypto);
}

/** Throws a Violation if `host` does not believe a source that shows its complete chain of custody. */
export function believesSource(draft: Draft, host: Host, source: Source): void {
  const shown = draft.peek(source.owner as HostName).journal.custody;
  if (shown === undefined || host.journal.domain === undefined || host.disk === undefined) return;
  if (shown.at(-1)?.certificate.generation !== source.generation) return;
  const unprovedReason = unprovedReasonOf(host, source, shown);
  if (unprovedReason === undefined) return;
  throw new Violation(
    `${host.name} does not believe ${source.owner}, which has the domain: ${unprovedReason}`,
  );
}

/**
 * Returns moves in which the liar begins a migration to a host that has a copy, and shows a chain of custody that it
 * made up.
 */
export function lyingSources(world: World, { name, journal, disk }: Host): Move[] {
  const { custody, domain } = journal;
  if (custody === undefined || domain === undefined || domain.owner === name || disk === undefined) return [];
  if (!mayHappen(world, "forgeries")) return [];
  return (["handover", "adopted"] as const).map((kind) => ({
    label: `${LIAR} sends ${name} a domain that it never had, with a chain that it made up (${kind})`,
    fault: "forgeries" as const,
    apply(draft) {
      draft.faultsLeft -= 1;
      const generation = domain.generation + 1;
      const facts = { kind, domain: DOMAIN_ID, generation, from: kind === "adopted" ? name : LIAR, to: LIAR };
      const made = certify(
        { ...facts, timeMs: 0, word: "", before: custody.at(-1), written: undefined },
        { self: LIAR, sign: signerOf(LIAR) },
      );
      const source = { owner: LIAR, generation };
      const isBelieved = draft.parts.daemon.believesSources === true;
      const unprovedReason = isBelieved
        ? undefined
        : unprovedReasonOf(draft.peek(name), source, [...custody, made]);
      if (unprovedReason === undefined) throw new Violation(`${name} lets ${LIAR} overwrite its copy`);
      return true;
    },
  }));
}
