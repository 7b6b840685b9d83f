/** `sojourn doctor` for the disk space taken by files of VMs that have left this host. */

import { readdir, stat } from "node:fs/promises";
import { spaceOfFile } from "../../../storage/files/path-size.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import { ControlClient } from "../../contract/client.ts";
import { formatSize } from "../../system/sizes.ts";
import { formatCount } from "../format.ts";
import { type Finding, RUN_TIMEOUT_MS } from "./finding.ts";

/**
 * Reports left-over files: files of VMs that this host does not use any more. Only a running daemon knows which ones
 * these are.
 */
export async function examineLeftOver(socketPath: string): Promise<Finding[]> {
  try {
    const client = await ControlClient.connect({ socketPath, signal: AbortSignal.timeout(RUN_TIMEOUT_MS) });
    const listed = await client.call("left-over", {}).finally(() => client.close());
    // Kept memory is no problem: `examineKeptMemory` reports it.
    const files = listed.filter(({ path }) => !path.endsWith("/memory.encrypted"));
    if (files.length === 0) return [];
    const bytes = files.reduce((sum, file) => sum + file.bytes, 0);
    const names = [...new Set(files.map(({ name }) => name))].join(", ");
    const found = `files of ${names} that no VM uses, ${formatSize(bytes)}`;
    const remedy = "`sojourn purge` lists them, and `sojourn purge VM` deletes those of one VM";
    return [{ what: "left over", state: "limited", found, costs: "they take disk space", remedy }];
  } catch {
    return [];
  }
}

/** Reports the files with the memory of VMs that have left this host, if there are any. */
export async function examineKeptMemory({
  vbds,
  keptMemory,
}: Pick<HostPaths, "vbds" | "keptMemory">): Promise<Finding[]> {
  const domains = await readdir(vbds).catch(() => []);
  const files = await Promise.all(domains.map((domain) => stat(keptMemory(domain)).catch(() => undefined)));
  const sizes = files.flatMap((file) => (file === undefined ? [] : [spaceOfFile(file)]));
  if (sizes.length === 0) return [];
  const size = formatSize(sizes.reduce((sum, bytes) => sum + bytes, 0));
  const found =
    `${size} of ${formatCount(sizes.length, "VM")} that may return, in ` +
    `${keptMemory("*")}; deleted when the disk gets full`;
  return [{ what: "kept memory", state: "ok", found, remedy: "`migration.keptMemoryBytesMax` limits it" }];
}
