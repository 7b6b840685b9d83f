/** Collects the findings of a check. Their size does not grow with the damage. */

import { BLOCK_SIZE_BYTES, type BlockIndex } from "../../../protocol/units.ts";
import { type CopyCheck, type Finding, RANGES_MAX } from "../../contract/schemas/checks.ts";

type Subject = Omit<Finding, "bytes" | "ranges">;

/** The reason reported for blocks that could not be repaired. They stay marked as damaged until they are rewritten. */
export const UNMENDED = "no reachable host has an intact copy of these blocks";

/** Adds blocks, in ascending order, to the finding about the same subject. Makes that finding if it is the first. */
export function addFinding(findings: Finding[], subject: Subject, blocks: Iterable<BlockIndex>): void {
  const { kind, disk, point, reason, isUnverified } = subject;
  const index = findings.findIndex(
    (each) =>
      each.kind === kind &&
      each.disk === disk &&
      each.point === point &&
      each.reason === reason &&
      each.isUnverified === isUnverified,
  );
  let bytes = findings[index]?.bytes ?? 0;
  const ranges = (findings[index]?.ranges ?? []).map((range) => ({ ...range }));
  for (const block of blocks) {
    const offset = block * BLOCK_SIZE_BYTES;
    const last = ranges.at(-1);
    bytes += BLOCK_SIZE_BYTES;
    if (last !== undefined && last.offset + last.length === offset) last.length += BLOCK_SIZE_BYTES;
    else if (ranges.length < RANGES_MAX) ranges.push({ offset, length: BLOCK_SIZE_BYTES });
  }
  if (bytes > 0) findings[index < 0 ? findings.length : index] = { ...subject, bytes, ranges };
}

/** Returns a finding whose blocks are not known. */
export function findingOf(subject: Subject): Finding {
  return { ...subject, bytes: 0, ranges: [] };
}

export function verdictOf(
  findings: readonly Finding[],
  { isChecked }: { isChecked: boolean },
): CopyCheck["verdict"] {
  const kinds = new Set(findings.map(({ kind }) => kind));
  if (kinds.has("conflict") || kinds.has("live-damaged")) return "conflict";
  if (kinds.has("damaged")) return "damaged";
  if (kinds.size > 0) return "mended";
  return isChecked ? "sound" : "not-checked";
}
