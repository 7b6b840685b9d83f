/** Makes this host's answer to `health`: what other hosts cannot see of its VMs, and of the replicas on it. */

import type { Health, WantCode } from "../../contract/schemas/status.ts";
import { type StatusFacts, statusOf } from "./status.ts";

/** Every other problem that names a VM is told to the hosts that ask. */
const UNTOLD: ReadonlySet<WantCode> = new Set([
  // Each host finds these in the placement records.
  "DOMAIN_CONFLICT",
  "DOMAIN_CRASHED",
  "HOST_SILENT",
  "COPY_MISSING",
  // This reminder needs the answers of third hosts.
  "COPY_NOT_TRIED",
]);

/** The most bytes of each list, so that the answer fits into one message. */
const LIST_BYTES_MAX = 400 << 10;
/** A longer text is cut, because the other host would drop its whole row. */
const TEXT_LENGTH_MAX = 1500;

/** `facts.domains` are this host's own VMs. */
export function ownHealth(facts: StatusFacts): Health {
  const wants = statusOf(facts)
    .wants.filter(({ code, domain, domains }) => !UNTOLD.has(code) && (domain ?? domains) !== undefined)
    .map((want) => ({ ...want, says: want.says.slice(0, TEXT_LENGTH_MAX) }));
  const replicated = facts.domains
    .flatMap(({ id: domain, generation, protection }) =>
      protection ? [{ domain, generation, protection }] : [],
    )
    .sort((a, b) => Number(isLate(b)) - Number(isLate(a)));
  return { wants: fitting(wants), replicated: fitting(replicated) };
}

function isLate({ protection }: Health["replicated"][number]): boolean {
  return protection.some(({ late }) => late !== undefined);
}

function fitting<Row>(rows: readonly Row[]): Row[] {
  let bytes = 0;
  return rows.filter((row) => {
    bytes += Buffer.byteLength(JSON.stringify(row));
    return bytes <= LIST_BYTES_MAX;
  });
}
