/** Describes the archives that `make-data.ts` writes. */

import { rmSync } from "node:fs";
import { join } from "node:path";
import { sha256 } from "../e2e/hosts.ts";
import { qemuImg } from "../e2e/qcow2-images.ts";

export const FACTS_FILE = "facts.json";
/** The passphrase opens the encrypted export. */
export const PASSPHRASE = "an old passphrase of the archive";

type Point = { name: string; sha256: string };

/** These facts held when the archive was made. `image` is the hash of that VM's disk, as its guest sees it. */
export type Facts = { token: string; db?: { older: Point; newer: Point }; image?: string };

/** The release that brought each feature. `points` stands for failover, backups, exports and qcow2 images, too. */
const SINCE = {
  points: "0.3.0",
  layers: "0.4.0",
  networks: "0.4.0",
  fixedAddresses: "0.5.0",
  labels: "0.5.0",
  sums: "0.5.0",
  fileNotes: "0.6.0",
};

export function featuresOf(version: string): Record<keyof typeof SINCE, boolean> {
  const has = (since: string): boolean => version.localeCompare(since, "en", { numeric: true }) >= 0;
  const entries = Object.entries(SINCE).map(([feature, since]) => [feature, has(since)]);
  return Object.fromEntries(entries) as Record<keyof typeof SINCE, boolean>;
}

export function archiveOf(version: string): string {
  return join(import.meta.dirname, `data-${version}.tar.gz`);
}

/** Returns the hash of what a guest sees of a qcow2 image and its backing files. */
export async function guestSha256(image: string): Promise<string> {
  const flat = `${image}.flat`;
  await qemuImg("convert", "-U", "-O", "raw", image, flat);
  try {
    return sha256(flat);
  } finally {
    rmSync(flat);
  }
}
