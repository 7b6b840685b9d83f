/** Reads what this host's journal has on its domains, to tell the other hosts where they are. */

import { copiesOf } from "../../../storage/metadata/known-copies.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { ProtectionRecord } from "../../../storage/metadata/records.ts";
import type { OwnPlacementParts } from "./own-placement.ts";

/**
 * Counts how many disk blocks a domain's older copies (replicas) lack now: one number for each generation
 * that such a copy is from, or undefined where that is not known.
 */
export type MeasureReplicas = (
  domain: string,
  generations: readonly number[],
) => Promise<(number | undefined)[]>;

export type OwnRecords = Pick<OwnPlacementParts, "record" | "replicas">;

type Journal = Pick<Metadata, "domains" | "replicas" | "protections">;

/** The time of a copy's newest point is rounded down to this unit. Otherwise every point would be gossiped to all hosts. */
const FRESH_UNIT_MS = 10 * 60_000;

/** Reads what this host's journal has on a domain. */
export async function ownRecords(
  { domains, replicas, protections }: Journal,
  domain: string,
): Promise<OwnRecords> {
  const record = await domains.get(domain);
  if (record === undefined) return { record, replicas: [] };
  return {
    record,
    replicas: copiesOf(await replicas.list(domain), rounded(await protections.list(domain))),
  };
}

/**
 * Like `ownRecords` for all domains, with only three database queries. Returns the domains' ids, and a function that
 * returns one domain's records.
 */
export async function allOwnRecords({
  domains,
  replicas,
  protections,
}: Journal): Promise<{ ids: readonly string[]; of(id: string): OwnRecords }> {
  const records = new Map((await domains.list()).map((record) => [record.id, record]));
  const copies = Map.groupBy(await replicas.list(), ({ domain }) => domain);
  const kept = Map.groupBy(await protections.list(), ({ domain }) => domain);
  return {
    ids: [...records.keys()],
    of: (id) => {
      const record = records.get(id);
      return { record, replicas: copiesOf(copies.get(id) ?? [], rounded(kept.get(id) ?? [])) };
    },
  };
}

function rounded(protections: readonly ProtectionRecord[]): ProtectionRecord[] {
  return protections.map(({ point, ...record }) => ({
    ...record,
    ...(point && { point: { ...point, atMs: Math.floor(point.atMs / FRESH_UNIT_MS) * FRESH_UNIT_MS } }),
  }));
}
