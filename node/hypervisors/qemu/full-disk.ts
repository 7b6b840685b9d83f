/**
 * Handles a guest that QEMU has stopped because the host's storage for one of its disks is full (`werror=stop`, or
 * QEMU's default). QEMU keeps the write and repeats it when the guest continues. The operator sees a running VM that
 * waits for space.
 *
 * Only a QEMU that has run the guest itself reports "nospace". So this code never resumes a guest that still belongs,
 * or now belongs, to another host.
 */

import { statfsSync } from "node:fs";
import type { DomainFolder } from "../domain-folder.ts";
import type { DomainSpec, DomainStatus } from "../hypervisor.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import { vbdNode } from "../qmp/vbd-nodes.ts";
import { parseQemuConfig } from "./config.ts";
import { stateOf } from "./run-state.ts";

/** Delay between two attempts to resume the guest. A guest that still finds no space stops again at once. */
const GO_ON_MS = 1000;
/** Migration states in which the guest may be resumed here. Otherwise the migration resumes or ends it. */
const NOT_MIGRATING = ["none", "cancelled", "failed"];

export async function statusOf(client: QmpClient, folder: DomainFolder): Promise<DomainStatus> {
  const runState = await client.execute("query-status");
  if (runState.status !== "io-error") return stateOf(runState);
  const spec = (await folder.domain())?.spec;
  const fullVbds = spec === undefined ? [] : await fullVbdsOf(client, folder, spec);
  return fullVbds.length === 0 ? stateOf(runState) : { state: "running", fullVbds };
}

async function fullVbdsOf(client: QmpClient, folder: DomainFolder, spec: DomainSpec): Promise<number[]> {
  // Use the setting `nodes` only for an adopted QEMU. After a move the setting remains, but our QEMU has other names.
  const isAdopted = (await folder.process()) === undefined;
  const named = isAdopted ? parseQemuConfig(spec.config).nodes : undefined;
  const nodes = named ?? spec.vbds.map((_, index) => vbdNode(index));
  const devices = await client.execute("query-block");
  return nodes.flatMap((node, vbd) => {
    const device = devices.find(({ inserted }) => inserted?.["node-name"] === node);
    return device?.["io-status"] === "nospace" ? [vbd] : [];
  });
}

/**
 * From now on, resumes the guest whenever it was stopped by a full disk and the disk has space again. The guest may
 * have been stopped already before this call.
 */
export function goOnWithSpace(client: QmpClient, folder: DomainFolder): void {
  let timer: NodeJS.Timeout | undefined;
  const lookLater = (): void => {
    timer ??= setTimeout(() => {
      timer = undefined;
      // Ignore an error: QEMU has ended, or the next check finds out.
      void look().catch(() => undefined);
    }, GO_ON_MS).unref();
  };
  const look = async (): Promise<void> => {
    const { fullVbds = [] } = await statusOf(client, folder);
    if (fullVbds.length === 0) return;
    lookLater();
    const { vbds } = (await folder.domain())!.spec;
    if (!fullVbds.every((vbd) => mayHaveSpace(vbds[vbd]!.path))) return;
    // Send both queries at once, so that QEMU answers them before any command that this process sends meanwhile.
    const [{ status }, { status: migration = "none" }] = await Promise.all([
      client.execute("query-status"),
      client.execute("query-migrate"),
    ]);
    if (status === "io-error" && NOT_MIGRATING.includes(migration)) await client.execute("cont");
  };
  const stopListening = client.onEvent(({ event, data }) => {
    if (event === "BLOCK_IO_ERROR" && data.nospace === true) lookLater();
  });
  client.onLoss(() => {
    stopListening();
    clearTimeout(timer);
  });
  void look().catch(() => undefined);
}

/** True if retrying the write may succeed. A full device or an exceeded quota cannot be detected without trying. */
function mayHaveSpace(path: string | undefined): boolean {
  return path === undefined || path.startsWith("/dev/") || statfsSync(path).bfree > 0;
}
