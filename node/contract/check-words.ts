/** Puts the findings of a check into words, for `check`, `status` and the page. */

import { toType } from "../../protocol/command-text.ts";
import { formatSize } from "../system/sizes.ts";
import type { CopyCheck, Finding } from "./schemas/checks.ts";

export type CheckProblem = { says: string; remedy: string; isUrgent: boolean };

const KINDS: Record<CopyCheck["kind"], string> = {
  replica: "replica",
  "old-copy": "old copy",
  "set-aside": "set-aside copy",
  replaced: "replaced state",
  layer: "base image",
  live: "live disk",
};

const RANGES_SHOWN = 3;

/** The label of the row in which the VM's host lists the open doubts. */
export const IN_DOUBT = "in doubt";
/** The reason for a damaged block of a copy, if the live block does not match the copy's checksum either. */
export const LIVE_DIFFERS_TOO = "the live disk is damaged there too, so check the guest's files";
/** The reason for a conflict whose blocks the copy's host could not keep aside, so that `--put-back` has none. */
export const NOT_SAVED = "the differing blocks could not be saved, so this copy stays as it is";

/** Leaves out a VM's row of open doubts if another row reports a conflict of that VM, with the same remedies. */
export function withoutRepeatedDoubts(copies: readonly CopyCheck[]): CopyCheck[] {
  const needsDecision = (copy: CopyCheck): boolean =>
    copy.verdict === "conflict" ||
    copy.findings.some(
      ({ kind, reason }) => kind === "damaged" && (copy.kind === "live" || reason === LIVE_DIFFERS_TOO),
    );
  const reported = new Set(
    copies.filter((copy) => !isDoubtRow(copy) && needsDecision(copy)).map(({ domain }) => domain),
  );
  return copies.filter((copy) => !isDoubtRow(copy) || !reported.has(copy.domain));
}

function isDoubtRow({ kind, label }: CopyCheck): boolean {
  return kind === "live" && label === IN_DOUBT;
}

/** Returns the warning of a command that copies or boots disks with blocks in doubt. */
export function doubtNote(name: string, findings: readonly Finding[]): string {
  return `a check has found a conflict in the disks of ${name}${findings.map(placeOf).join(" and")}, so they may be damaged there; ${toType`sojourn check ${name}`} says how to end it`;
}

export function nameOfCopy({ kind, label }: Pick<CopyCheck, "kind" | "label">): string {
  return label === undefined ? KINDS[kind] : `${KINDS[kind]} ${label}`;
}

/** Whether the copy was checked completely and has no remaining damage. */
export function isFine(copy: CopyCheck): boolean {
  return copy.verdict !== "not-checked" && copy.problem === undefined && problemsOf(copy).length === 0;
}

/** Whether the check has left nothing out. */
export function isProved({ verdict, problem, notes = [] }: CopyCheck): boolean {
  return verdict !== "not-checked" && problem === undefined && notes.length === 0;
}

export function sentenceOf(copy: CopyCheck, finding: Finding): string {
  const { name, hostName } = copy;
  if (isDoubtRow(copy))
    return `The live disk of ${name} on ${hostName} differed from a copy or from its checksums, and may be damaged${placeOf(finding)}`;
  const { kind, point, reason = doubtOf(finding) } = finding;
  const whole = `${nameOfCopy(copy)} of ${name} on ${hostName}`;
  const subject = point === undefined ? `The ${whole}` : `Point ${point} in the ${whole}`;
  const says: Record<Finding["kind"], string> = {
    mended: `${subject} was damaged, and is mended`,
    damaged: `${subject} is damaged`,
    conflict: `The live disk of ${name} differs from its copy on ${hostName}, although no write was tracked`,
    "live-damaged": `The live disk of ${name} differs from its own checksums`,
    "sums-renewed": `${subject} did not match its checksums, which are renewed`,
  };
  return `${says[kind]}${placeOf(finding)}${reason === undefined ? "" : `: ${reason}`}`;
}

/** Returns the possible causes of a conflict. */
function doubtOf({ kind, isUnverified }: Finding): string | undefined {
  if (kind !== "conflict") return undefined;
  return isUnverified
    ? "the copy was never checked there, and may itself be damaged; Sojourn cannot tell which side is right"
    : "the copy matches its checksums, so the live disk is damaged or was written unnoticed; Sojourn cannot tell which";
}

/** Returns advice on how to fix the finding; undefined if the operator need not act. */
export function remedyOf(row: CopyCheck, { kind, point, reason, isUnverified }: Finding): string | undefined {
  const { name, hostName, kind: copy } = row;
  if (kind === "mended" || kind === "sums-renewed") return undefined;
  const again = toType`sojourn check ${name}`;
  const accept = `${toType`sojourn check ${name} --accept`} accepts the disk as it is`;
  if (reason === NOT_SAVED)
    return `make space on ${hostName} and type ${again} again, so that the blocks are saved for --put-back; or on the VM's host, ${accept}`;
  if (isUnverified)
    return `check the guest's files; on the VM's host, ${accept}; only if they are damaged, stop the VM and type ${toType`sojourn check ${name} --put-back --unverified`}`;
  if ((copy === "live" && kind === "damaged") || reason === LIVE_DIFFERS_TOO || isDoubtRow(row))
    return `bring up a host that has a sound copy and type ${again}, or restore a backup; on the VM's host, ${accept}`;
  // On a live disk, `reason` is set only if no correct bytes were saved for `--put-back`.
  if (copy === "live" && reason !== undefined)
    return `check the guest's files, or restore a backup; on the VM's host, ${accept}`;
  if (kind !== "damaged")
    return `on the VM's host, stop it and type ${toType`sojourn check ${name} --put-back`} to get the blocks that ${hostName} has kept; or ${accept}`;
  if (copy === "layer") return `when that is done, type ${again}`;
  if (copy === "set-aside" || copy === "replaced")
    return `${toType`sojourn purge ${name}`} on ${hostName} deletes it, with the VM's other left-over files`;
  if (point !== undefined)
    return `use another point, which ${toType`sojourn points ${name}`} lists; ${toType`sojourn purge ${name}`} on ${hostName} deletes the damaged ones, with the VM's other left-over files`;
  if (copy === "replica") return `the next recovery point replaces these blocks; then type ${again}`;
  return `a migration to ${hostName} replaces these blocks, and so does ${toType`sojourn protect ${name} --on ${hostName}`}`;
}

/** Returns the findings that the operator has to act on. */
export function problemsOf(copy: CopyCheck): CheckProblem[] {
  return copy.findings.flatMap((finding) => {
    const remedy = remedyOf(copy, finding);
    const isNeeded = ["replica", "layer", "live"].includes(copy.kind) && finding.point === undefined;
    const isUrgent = finding.kind !== "damaged" || isNeeded;
    return remedy === undefined ? [] : [{ says: sentenceOf(copy, finding), remedy, isUrgent }];
  });
}

/** Returns why a migration with a check must not begin. */
export function obstaclesOf(copy: CopyCheck): { says: string; remedy: string }[] {
  const { kind, hostName, problem, verdict } = copy;
  if (kind === "set-aside" || kind === "replaced") return [];
  // Damage in a replica or an old copy is harmless: the migration sends those blocks again.
  const isSent = kind === "replica" || kind === "old-copy";
  const problems = problemsOf({
    ...copy,
    findings: copy.findings.filter(
      (each) => !isSent || each.kind !== "damaged" || each.reason === LIVE_DIFFERS_TOO,
    ),
  });
  if (problem === undefined && verdict !== "not-checked") return problems;
  const says = `The check on ${hostName} is incomplete: ${problem ?? "it has not run"}`;
  return [...problems, { says, remedy: "remove the cause and type the command again, or leave out --check" }];
}

/** Returns the finding's size and offsets in brackets, with a space before them. */
export function placeOf({ disk, bytes, ranges }: Finding): string {
  if (disk === undefined) return "";
  if (ranges.length === 0) return ` (${disk})`;
  const offsets = ranges.slice(0, RANGES_SHOWN).map(({ offset }) => offset);
  const more = ranges.length > RANGES_SHOWN ? ", …" : "";
  return ` (${formatSize(bytes)} of ${disk}, at byte ${offsets.join(", ")}${more})`;
}
