/**
 * Keeps a copy of another form (`other-forms.ts`) while a migration fills its successor. The successor has the disk's
 * record from the start, and the former copy has one named `DISK~before`. If the migration fails, they change places.
 */

import type { DomainDescription } from "../../../../protocol/messages.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { VbdRecord } from "../../../../storage/metadata/records.ts";
import {
  disksOfOtherForm,
  formOf,
  nextCopy,
  type OtherFormsHost,
  removeFormer,
  replaceCopies,
} from "./other-forms.ts";

const BEFORE = "~before";

/** Gives each disk of another form a new file, and returns the names of those whose former copy is kept. */
export async function beginOtherForms(
  host: Parameters<typeof nextCopy>[0] & { self: string },
  domain: DomainDescription,
): Promise<string[]> {
  const { metadata } = host;
  // A handover that was taken back has left the successors in place.
  await restoreFormerCopies(host, domain.id);
  const known = await metadata.domains.get(domain.id);
  const kept: string[] = [];
  for (const vbd of await disksOfOtherForm(host, domain)) {
    const next = await nextCopy(host, domain, vbd);
    if (!known!.vbds.some(({ name }) => name === vbd.name)) {
      // This is the file of a disk that the VM had lost, and no part of the replica.
      await replaceCopies(host, [next], ({ vbds, vbdsRemoved }) =>
        metadata.journal.commit({ vbds: [next, ...vbds], vbdsRemoved }),
      );
      continue;
    }
    const { kept: _kept, ...former } = (await metadata.vbds.get(domain.id, vbd.name))!;
    const origin = JSON.stringify([formOf(known!, vbd.name), next.exportToken, formOf(domain, vbd.name)]);
    await metadata.journal.commit({
      vbds: [next, { ...former, name: vbd.name + BEFORE, origin }],
      vbdsRemoved: [{ ...next, name: `${vbd.name}~next` }],
    });
    kept.push(vbd.name);
  }
  return kept;
}

/**
 * After a failed migration: lets the disks have their former copies again, and returns their names. The next attempt
 * goes on with the successors. Idempotent.
 */
export async function restoreFormerCopies(
  { metadata, self }: { metadata: Metadata; self: string },
  id: string,
): Promise<string[]> {
  const records = await metadata.vbds.list(id);
  const known = await metadata.domains.get(id);
  if (known === undefined || known.owner === self) return [];
  const restored: string[] = [];
  for (const { origin = "[]", ...former } of records.filter(({ name }) => name.endsWith(BEFORE))) {
    const name = former.name.slice(0, -BEFORE.length);
    const [form, token, nextForm] = JSON.parse(origin) as string[];
    const present = records.find((each) => each.name === name);
    const isInRecord = known.vbds.some((vbd) => vbd.name === name && vbd.sizeBytes === former.sizeBytes);
    // If the VM has run on the successor, as after an adoption, the former copy is only left over.
    if (present === undefined || present.exportToken !== token || form !== formOf(known, name) || !isInRecord)
      continue;
    const { kept, identity: _identity, ...next } = present;
    const vbds: VbdRecord[] = [
      { ...former, name, ...(kept && { kept }) },
      { ...next, name: `${name}~next`, origin: nextForm! },
    ];
    await metadata.journal.commit({ vbds, vbdsRemoved: [former] });
    restored.push(name);
  }
  return restored;
}

/** Deletes the former copies, because all blocks of their successors are on disk. Returns whether there were any. */
export async function removeFormerCopies(host: OtherFormsHost, id: string): Promise<boolean> {
  const records = (await host.metadata.vbds.list(id)).filter(({ name }) => name.endsWith(BEFORE));
  for (const { origin: _origin, ...former } of records)
    await removeFormer(host, [{ ...former, name: former.name.slice(0, -BEFORE.length) }], (vbds) =>
      host.metadata.journal.commit({ vbds, vbdsRemoved: [former] }),
    );
  return records.length > 0;
}
