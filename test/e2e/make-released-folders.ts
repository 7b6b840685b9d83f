/**
 * Makes released-folders.tar.gz: the data folders of two hosts that run the released version of Sojourn, in the state
 * after a power failure. Run it again only if the test needs more data in them: `npx node
 * test/e2e/make-released-folders.ts`.
 */

import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { guestIsFilled } from "../../testnet/harness/guest.ts";
import { killProcessesOf } from "../../testnet/harness/processes.ts";
import { bootSector, QEMU_EXECUTABLE } from "../node/hypervisors/qemu/sector-guest.ts";
import { releasedProgram, releasedSources } from "./released-program.ts";
import { storeCluster } from "./stored-cluster.ts";

const VBD_BYTES = 4 << 20;
const FILL_BYTES = 16 << 10;
const MEMORY_BYTES = 8 << 20;

const cluster = await Cluster.start({
  names: ["alpha", "beta"],
  build: await releasedProgram("e57dcd9"),
  config: { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } },
});
try {
  await fill(cluster.host("alpha"), cluster.host("beta"));
  storeCluster(cluster, join(import.meta.dirname, "released-folders.tar.gz"));
} finally {
  await cluster.stop();
}

async function fill(alpha: ClusterHost, beta: ClusterHost): Promise<void> {
  for (const name of ["home", "visitor", "cut", "lost"]) {
    await alpha.call("create", {
      name,
      hypervisor: "wasm",
      memoryBytes: MEMORY_BYTES,
      vbds: [{ name: "root", sizeBytes: VBD_BYTES }],
      config: JSON.stringify({ workload: "idle", opsPerSecond: 0, fillBytes: FILL_BYTES }),
    });
    await guestIsFilled(alpha, { domain: name, onFigures: () => {} });
  }
  const image = join(cluster.folder, "image");
  const sectors = Buffer.alloc(VBD_BYTES);
  (await bootSector()).copy(sectors);
  writeFileSync(image, sectors);
  const machine = { name: "vm", hypervisor: "qemu", memoryBytes: 32 << 20, config: "{}" };
  await alpha.call("create", { ...machine, vbds: [{ name: "root", image }] });
  await alpha.call("destroy", { domain: "vm" });
  await alpha.call("stop", { domain: "home" });
  await alpha.call("migrate", { domain: "visitor", to: "beta" });
  await beta.call("stop", { domain: "visitor" });
  await alpha.call("arm-fault", { point: "source-after-handover-persist", action: "kill" });
  await alpha.call("migrate", { domain: "cut", to: "beta" }).catch(() => undefined);
  await alpha.exited();
  await beta.kill9();
  killProcessesOf(cluster.folder);
  await addXenDomain(alpha);
}

/**
 * Adds the records of a Xen domain. The released version's own code writes them, without Xen, because not every
 * machine has it.
 */
async function addXenDomain({ dataDir, hostId }: ClusterHost): Promise<void> {
  const { LevelMetadata } = (await import(
    join(await releasedSources("e57dcd9"), "storage/metadata/metadata.ts")
  )) as typeof import("../../storage/metadata/metadata.ts");
  const metadata = await LevelMetadata.open({ folder: join(dataDir, "metadata") });
  const id = "5d0c2f0e-6a43-4c39-9a53-0f6c1c0c7a11";
  const config = { type: "pvh", kernel: "vmlinuz", append: "root=/dev/xvda ro" };
  await metadata.journal.commit({
    domain: {
      id,
      name: "pvh",
      hypervisor: "xen",
      memoryBytes: 256 << 20,
      config: JSON.stringify(config),
      vbds: [{ name: "xvda", sizeBytes: VBD_BYTES }],
      generation: 3,
      owner: hostId,
      state: "stopped",
      createdAt: 1_766_000_000_000,
    },
    vbds: [
      {
        domain: id,
        name: "xvda",
        path: "/dev/vg0/pvh",
        sizeBytes: VBD_BYTES,
        exportToken: "0f6c1c0c7a115d0c2f0e6a434c399a53",
      },
    ],
  });
  await metadata.close();
}
