/** Writes to a closed disk or copy without making it look modified by another program. */

import { open } from "node:fs/promises";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { fingerprint } from "../../../storage/files/file-identity.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import type { WritableFile } from "../../../storage/files/writable-file.ts";
import type { VbdRecord } from "../../../storage/metadata/records.ts";
import { type CopyFile, openWritable } from "../attachment/copy-attachment.ts";
import { enlarge } from "../domains/changes/resize-vbd.ts";
import type { Gate, StoredDisk } from "../domains/disks/gate/gate.ts";

type Identity = NonNullable<VbdRecord["identity"]>;

/**
 * Returns the file's present identity. It keeps its seed, so the seal of the sums still applies. Unless `isCertain`, it
 * keeps the outdated change time too, so that the next point or migration compares the file.
 */
export async function renewedIdentity(
  path: string,
  { seed, ctimeNs, taken }: Identity,
  { isCertain }: { isCertain: boolean },
): Promise<Identity> {
  // A flush does not sync the file's times.
  const file = await open(path, "r");
  await file.sync().finally(() => file.close());
  const now = await fingerprint(path, { seed: String(seed) });
  return JSON.parse(JSON.stringify(isCertain ? now : { ...now, ctimeNs, taken })) as Identity;
}

export function hasLostEnd({ path, sizeBytes, isQcow2 }: CopyFile): boolean {
  return !isQcow2 && sizeOfPath(path) < sizeBytes;
}

/**
 * Gives the file its full size again, lets `work` write to it, and syncs it. The sums stay as they are. Throws
 * FILE_UNUSABLE or VBD_BUSY if the gate refuses that.
 */
export function writeTo(
  gate: Gate,
  file: CopyFile & StoredDisk,
  work: (store: BlockStore) => Promise<void>,
): Promise<void> {
  const write = async (held: WritableFile): Promise<void> => {
    if (hasLostEnd({ ...file, path: held.link })) enlarge(held.link, file.sizeBytes);
    const store = openWritable({ ...file, held });
    try {
      await work(store);
      await store.flush();
    } finally {
      await store.close();
    }
  };
  return gate.writing(file, write, { isMend: true });
}
