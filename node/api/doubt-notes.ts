/** Makes the warning of each command that copies or boots disks with blocks in doubt (CHECKS.md §24.9). */

import { doubtNote } from "../contract/check-words.ts";
import type { ApiDeps } from "./deps.ts";

const ANSWER_MS = 3_000;

/** Returns the warning about this host's disks or copy of the VM, if there is one. */
export async function doubtNotes(deps: Pick<ApiDeps, "data">, domain: string): Promise<string[]> {
  const doubted = await deps.data().checks.doubted(domain);
  return doubted === undefined ? [] : [doubted.note];
}

/** Like `doubtNotes`, for a VM on another host. */
export async function farDoubtNotes(
  { reader }: Pick<ApiDeps, "reader">,
  { id, name, host }: { id: string; name: string; host: string },
): Promise<string[]> {
  // Ignore the error: that host has no checks, or does not answer the command either.
  const copies = await reader
    .read(host, { method: "checks", params: { domain: id } }, ANSWER_MS)
    .catch(() => []);
  const findings = copies
    .filter(({ kind }) => kind === "live")
    .flatMap((copy) => copy.findings)
    .filter(({ kind }) => kind === "conflict" || kind === "live-damaged" || kind === "damaged");
  return findings.length === 0 ? [] : [doubtNote(name, findings.slice(0, 1))];
}
