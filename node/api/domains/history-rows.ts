/**
 * Makes the rows of `history`. The certificates of the signed ownership history (one for each move of the VM, signed by
 * both hosts) say which host had the VM when. This host's own records say how long each migration took and how much it
 * sent.
 */

import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { FailureRecord, HistoryRecord } from "../../../storage/metadata/records.ts";
import type { CustodyReport, HistoryRow, HopReport } from "../../contract/api.ts";

export type HistoryRowsDeps = { metadata: Pick<Metadata, "history">; nameOf(host: string): string };

export async function historyRows(
  { metadata, nameOf }: HistoryRowsDeps,
  { domain, certificates }: Pick<CustodyReport, "domain" | "certificates">,
): Promise<HistoryRow[]> {
  const rows = new Map<number, HistoryRow>();
  const [first] = certificates;
  // Each certificate records a move from one host to another, so there is none for the VM's first generation. The first
  // certificate names that generation's host as the one that the VM came from.
  if (first?.generation === 2) rows.set(1, { generation: 1, host: first.from, hostName: first.fromName });
  for (const { generation, to, toName, fromName, kind, timeMs, signedBy } of certificates) {
    const startedAt = new Date(timeMs).toISOString();
    const custody = { kind, fromName, signedBy };
    rows.set(generation, { generation, host: to, hostName: toName, startedAt, custody });
  }
  for (const hop of await metadata.history.list(domain)) {
    const row = rowOf(hop, nameOf);
    const known = rows.get(row.generation);
    rows.set(row.generation, known === undefined ? row : { ...row, ...known, ...figuresOf(hop) });
  }
  return [...rows.values()].sort((a, b) => a.generation - b.generation);
}

/** Adds to each generation's row the migrations that were tried during that generation and failed. */
export function withFailures(
  rows: readonly HistoryRow[],
  failures: readonly FailureRecord[],
  nameOf: (host: string) => string,
): HistoryRow[] {
  return rows.map((row) => {
    const during = failures
      .filter(({ generation }) => generation === row.generation)
      .map(({ migration, to, endedAt, code, message, remedy }) => ({
        migration,
        toName: nameOf(to),
        endedAt: new Date(endedAt).toISOString(),
        code,
        message,
        ...(remedy !== undefined && { remedy }),
      }));
    return during.length === 0 ? row : { ...row, failures: during };
  });
}

function rowOf(hop: HistoryRecord, nameOf: (host: string) => string): HistoryRow {
  return {
    generation: hop.generation + 1,
    host: hop.to,
    hostName: nameOf(hop.to),
    startedAt: new Date(hop.endedAt).toISOString(),
    ...figuresOf(hop),
  };
}

function figuresOf({ outcome, figures }: HistoryRecord): Pick<HistoryRow, "hop" | "recovered"> {
  const facts = JSON.parse(figures) as Record<string, unknown>;
  return outcome === "completed" ? { hop: facts as HopReport } : { recovered: { outcome, facts } };
}
