/** Prints when the stored copies of a VM were last checked, and what was found, for `show` and `replicas`. */

import type { CopyCheck, DomainDetail, ReplicaRow } from "../contract/api.ts";
import { nameOfCopy, problemsOf } from "../contract/check-words.ts";
import { formatDuration } from "../system/durations.ts";
import { formatSize } from "../system/sizes.ts";
import type { Column } from "./output.ts";

type Field = [name: string, value: string];

/** A dash means that the replica's host did not report the value. */
export const CHECK_COLUMNS: readonly Column<ReplicaRow>[] = [
  { title: "LAST CHECK", cell: ({ check }) => (check === undefined ? "-" : formatLastCheck(check)) },
  {
    title: "WITHOUT CHECKSUMS",
    rank: 1,
    align: "right",
    cell: ({ check }) => (check?.unknownBytes === undefined ? "-" : formatSize(check.unknownBytes)),
  },
];

export function checkFields({ checks, replicas }: DomainDetail): Field[] {
  if (checks === undefined) return [];
  const silent = replicas.filter(({ hostName }) => checks.every((copy) => copy.hostName !== hostName));
  return [
    ...checks.flatMap(fieldsOf),
    ...silent.map(({ hostName }): Field => ["last check", `replica on ${hostName}: not known here`]),
  ];
}

function fieldsOf(copy: CopyCheck): Field[] {
  const { hostName, unknownBytes = 0, problem } = copy;
  const why = problem === undefined ? "" : ` (${problem})`;
  const unknown = unknownBytes === 0 ? "" : `; ${formatSize(unknownBytes)} without checksums`;
  return [
    ["last check", `${nameOfCopy(copy)} on ${hostName}: ${formatLastCheck(copy)}${why}${unknown}`],
    ...problemsOf(copy).map(({ says, remedy }): Field => ["  PROBLEM", `${says}; ${remedy}`]),
  ];
}

function formatLastCheck({ verdict, checkedAt, problem }: CopyCheck): string {
  const isBad = verdict === "damaged" || verdict === "conflict";
  return [
    verdict === "not-checked" ? "none yet" : isBad ? verdict.toUpperCase() : verdict,
    ...(checkedAt === undefined
      ? []
      : [`${formatDuration(Math.max(0, Date.now() - Date.parse(checkedAt)))} ago`]),
    ...(problem === undefined ? [] : ["incomplete"]),
  ].join(", ");
}
