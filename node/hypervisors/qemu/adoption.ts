/** Checks whether a QEMU that another program started can be adopted, and ends an adopted one. */

import { readlink, realpath } from "node:fs/promises";
import { fileIdOf } from "../../../storage/files/held-file.ts";
import { linksOf, linkTo } from "../../../storage/files/process-files.ts";
import { startTimeOf } from "../../system/process-start.ts";
import type { ProcessFile } from "../domain-folder.ts";
import { badSpec, HypervisorError } from "../errors.ts";
import type { DomainSpec } from "../hypervisor.ts";
import type { BlockNodeInfo } from "../qmp/commands.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import { vbdNode } from "../qmp/vbd-nodes.ts";
import { parseQemuConfig } from "./config.ts";
import { isPlain, upperNodesOf } from "./raw-nodes.ts";
import { stateOf } from "./run-state.ts";
import { whyImmovable } from "./version.ts";

/**
 * Checks whether a QEMU that another program started can be adopted. Throws HYPERVISOR_BAD_SPEC if QEMU is too old or
 * if its disks differ from the specification, and HYPERVISOR_BAD_STATE if its guest is off.
 */
export async function checkAdoptable(client: QmpClient, { vbds, config }: DomainSpec): Promise<void> {
  const tooOld = await whyImmovable(client, "its QEMU");
  if (tooOld !== undefined) throw badSpec("config", tooOld);
  const { state } = stateOf(await client.execute("query-status"));
  if (state !== "running" && state !== "suspended") {
    throw new HypervisorError({ code: "HYPERVISOR_BAD_STATE", operation: "adopt", state });
  }
  const nodes = await client.execute("query-named-block-nodes", { flat: true });
  const names = namedNodes({ vbds, config });
  const qemu = await processBehind(client);
  const links = qemu === undefined ? [] : linksOf(qemu.pid);
  for (const [index, { name, sizeBytes, path }] of vbds.entries()) {
    const nodeName = names[index] ?? "";
    const node = nodes.find((one) => one["node-name"] === nodeName);
    const isUsable = ({ drv }: BlockNodeInfo): boolean => drv === "raw" || isPlain(drv);
    if (node === undefined) {
      const usable = nodes.filter(isUsable).map((one) => one["node-name"]);
      throw badVbds(
        `its QEMU has no raw block node "${nodeName}" for the disk ${name}; it has ${usable.join(", ") || "none at all"}; ` +
          `name the disks' block nodes with "nodes" in the configuration`,
      );
    }
    if (!isUsable(node)) {
      throw badVbds(
        `the block node "${nodeName}" of the disk ${name} is ${node.drv}, but must be raw; ` +
          "shut the guest down, and `sojourn create NAME --hypervisor qemu --memory SIZE --image FILE --flatten` makes a raw copy",
      );
    }
    const { filename, "virtual-size": size } = node.image;
    if (size !== sizeBytes) throw badVbds(`${name} has ${sizeBytes} bytes, but its QEMU reports ${size}`);
    // QEMU must have the same file open that `path` names, because our export of `path` will replace QEMU's own
    // access to its file.
    if (path !== undefined && (await realpath(filename).catch(() => filename)) !== (await realpath(path))) {
      throw badVbds(`${name} is given as ${path}, but its QEMU uses ${filename}`);
    }
    if (path !== undefined && links.length > 0 && linkTo(fileIdOf(path), links) === undefined)
      throw badVbds(
        `${path} was replaced after its QEMU had opened it; put the former file back, or restart that QEMU`,
      );
  }
}

/** Returns a QEMU thread by which to watch the process; undefined if it is invisible, as in another container. */
export async function processBehind(client: QmpClient): Promise<ProcessFile | undefined> {
  const [cpu] = await client.execute("query-cpus-fast");
  if (cpu === undefined) return undefined;
  const pid = cpu["thread-id"];
  // The process may be in another container.
  const program = await readlink(`/proc/${pid}/exe`).catch(() => "");
  const startTime = startTimeOf(pid);
  return /qemu|kvm/.test(program) && startTime !== undefined ? { pid, startTime } : undefined;
}

/** Returns the names of the disks' block nodes in a QEMU that another program started. */
export function namedNodes({ vbds, config }: Pick<DomainSpec, "vbds" | "config">): readonly string[] {
  return parseQemuConfig(config).nodes ?? vbds.map((_, index) => vbdNode(index));
}

/** Returns the VM's settings, with the names of the block nodes that the guest's devices will use: see raw-nodes.ts. */
export async function withUpperNodes(client: QmpClient, spec: DomainSpec): Promise<string> {
  const names = namedNodes(spec);
  const nodes = await upperNodesOf(client, names);
  if (nodes.every((name, index) => name === names[index])) return spec.config;
  const settings: object = JSON.parse(spec.config);
  return JSON.stringify({ ...settings, nodes });
}

/** Asks an adopted QEMU to quit: its process id is not known. */
export async function quitAdopted(client: QmpClient): Promise<void> {
  const { promise, resolve } = Promise.withResolvers<void>();
  client.onLoss(() => resolve());
  await client.execute("quit").catch(() => undefined);
  await promise;
}

function badVbds(reason: string): HypervisorError {
  return badSpec("vbds", reason);
}
