/** Says what an operator has to know of a migration that has succeeded. */

import { replicationNotes } from "./replication-notes.ts";
import type { HopReport } from "./schemas/migrations.ts";

export function reportNotes(report: HopReport): string[] {
  const edit = lateEditNote(report);
  return [...replicationNotes(report), ...(report.doubts ?? []), ...(edit === undefined ? [] : [edit])];
}

export function lateEditNote({ lateEdit, from, to }: HopReport): string | undefined {
  if (lateEdit === undefined) return undefined;
  return `an edit on ${from} came after the handover; repeat it on ${to}. ${from} keeps it in ${lateEdit}`;
}
