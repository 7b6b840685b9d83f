/** Gives a real host many VMs. They are off: hundreds of guests would measure the machine, and not the daemon. */

import { randomUUID } from "node:crypto";
import { copyFileSync, truncateSync, writeFileSync } from "node:fs";
import { hostPaths, makeDomainFolder } from "../../../node/config/host-paths.ts";
import { LevelMetadata } from "../../../storage/metadata/metadata.ts";
import type { ClusterHost } from "../../harness/cluster.ts";

export function ownName(number: number): string {
  return `own-${number}`;
}

/** Creates the VM that `growOwn` copies. */
export async function createFirst(host: ClusterHost): Promise<void> {
  const { domain } = await host.call("create", {
    name: ownName(0),
    hypervisor: "wasm",
    memoryBytes: 4 << 20,
    vbds: [{ name: "root", sizeBytes: 1 << 20 }],
    config: JSON.stringify({ workload: "idle" }),
  });
  await host.call("stop", { domain });
}

/** Writes copies of the first VM into the data folder until it has `count` VMs. The daemon must be stopped. */
export async function growOwn(host: ClusterHost, count: number): Promise<void> {
  const paths = hostPaths(host.dataDir);
  const metadata = await LevelMetadata.open({ folder: paths.metadata });
  const record = (await metadata.domains.find(ownName(0)))!;
  const { identity: _, ...vbd } = (await metadata.vbds.list(record.id))[0]!;
  for (let number = (await metadata.domains.list()).length; number < count; number++) {
    const id = randomUUID();
    const path = paths.vbdFile(id, vbd.name);
    makeDomainFolder(paths, id);
    writeFileSync(path, "", { mode: 0o600 });
    truncateSync(path, vbd.sizeBytes);
    copyFileSync(paths.dirtyLog(record.id, vbd.name), paths.dirtyLog(id, vbd.name));
    await metadata.domains.put({ ...record, id, name: ownName(number) }, { sync: false });
    await metadata.vbds.put({ ...vbd, domain: id, path, exportToken: id }, { sync: false });
  }
  await metadata.close();
}
