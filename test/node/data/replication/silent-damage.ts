/** Damages a replica as a failing disk does: neither its times nor its sampled blocks show a change. */

import { closeSync, openSync, readSync, writeSync } from "node:fs";
import { fingerprint } from "../../../../storage/files/file-identity.ts";
import { ID, type PointHost } from "./two-hosts.ts";

export function flipAt(path: string, offset: number, bit = 0): void {
  const fd = openSync(path, "r+");
  const byte = Buffer.alloc(1);
  readSync(fd, byte, 0, 1, offset);
  writeSync(fd, Uint8Array.of(byte[0]! ^ (1 << bit)), 0, 1, offset);
  closeSync(fd);
}

/** Runs `damage`, and then adapts the stored identities to the files. */
export async function silently({ metadata }: PointHost, damage: () => void): Promise<void> {
  damage();
  for (const vbd of await metadata.vbds.list(ID)) {
    const identity = await fingerprint(vbd.path, { seed: String(vbd.identity!.seed) });
    await metadata.vbds.put({ ...vbd, identity: JSON.parse(JSON.stringify(identity)) }, { sync: true });
  }
}
