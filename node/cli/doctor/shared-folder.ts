/** `sojourn doctor` for an image folder that other hosts mount too. Sojourn expects each host to have its own. */

import { readFile, statfs } from "node:fs/promises";
import { join } from "node:path";
import { isPresent, namesIn, unlessMissing } from "../../../storage/files/missing.ts";
import { hostPaths } from "../../config/host-paths.ts";
import { ControlClient } from "../../contract/client.ts";
import { type Finding, RUN_TIMEOUT_MS } from "./finding.ts";

/** The file systems that several hosts can mount at once, by their magic numbers. */
const SHARED_FILE_SYSTEMS: ReadonlyMap<number, string> = new Map([
  [0x6969, "NFS"],
  [0xff534d42, "SMB"],
  [0xfe534d42, "SMB"],
  [0x00c36400, "CephFS"],
  [0x01161970, "GFS2"],
  [0x7461636f, "OCFS2"],
  [0x0bd00bd0, "Lustre"],
  [0x47504653, "GPFS"],
]);

const DISK_FILE = /^sojourn-([0-9a-f-]{36})-.+\.img(\.\d+)?$/;

/** `vms`: the ids of the cluster's VMs. `used`: the files that this host's libvirt has. */
export type FolderFacts = { dataDir: string; vms: readonly string[]; used: readonly string[] };

export async function examineSharing(folder: string, facts: FolderFacts): Promise<Finding[]> {
  const system = SHARED_FILE_SYSTEMS.get((await statfs(folder)).type >>> 0);
  const file = await otherHostsFile(folder, facts);
  if (system === undefined && file === undefined) return [];
  const found =
    file === undefined
      ? `${folder} is on ${system}, so it may be shared with other hosts`
      : `${folder} seems to be shared with another host, which has made ${file}`;
  return [
    {
      what: "libvirt's images",
      state: "limited",
      found,
      costs:
        "a VM and its replicas are lost together, and one host's purge may delete a CD that another uses",
      remedy: "set libvirt.imageFolder to a folder that only this host uses",
    },
  ];
}

/** Returns the ids of the VMs that the daemon knows; none if it does not run. */
export async function listedVms(socketPath: string): Promise<string[]> {
  try {
    const client = await ControlClient.connect({ socketPath, signal: AbortSignal.timeout(RUN_TIMEOUT_MS) });
    const rows = await client.call("list", {}).finally(() => client.close());
    return rows.filter(({ state }) => state !== "gone").map(({ id }) => id);
  } catch {
    return [];
  }
}

/** Returns the name of a disk of one of the cluster's VMs, of which this host knows nothing. */
async function otherHostsFile(
  folder: string,
  { dataDir, vms, used }: FolderFacts,
): Promise<string | undefined> {
  const paths = hostPaths(dataDir);
  for (const name of await namesIn(folder)) {
    const id = DISK_FILE.exec(name)?.[1];
    if (id === undefined || !vms.includes(id) || used.includes(join(folder, name))) continue;
    const notes = await readFile(paths.fileNotes(id), "utf8").catch(unlessMissing);
    // Earlier versions took no notes.
    const isKnown = notes?.includes(`/${name}"`) ?? isPresent(paths.domainFolder(id));
    if (!isKnown) return name;
  }
  return undefined;
}
