/**
 * The writer for the embedded guest. That guest checks its own vbd, but its writes do not depend on each other. So the
 * domain has two more vbds, which the guest leaves alone: this process writes numbered blocks to them in turn, through the
 * guest's own exports. Each point has to equal the state after some number of these writes.
 */

import { readFile } from "node:fs/promises";
import { DomainFolder } from "../../../node/hypervisors/domain-folder.ts";
import { ReconnectingNbdClient } from "../../../node/test-guest/reconnecting-client.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { Cluster, type ClusterHost } from "../../harness/cluster.ts";
import { guestIsFilled } from "../../harness/guest.ts";
import { pause } from "../../harness/waiting.ts";
import { localSite } from "./local-site.ts";
import type { Site } from "./site.ts";
import { DOMAIN, type Writer, type WriterState } from "./writer.ts";

const BLOCKS = 1024;
const SIZE_BYTES = BLOCKS * BLOCK_SIZE_BYTES;
/** Odd, so that the writes reach every block before one is written again. */
const STRIDE = 389;
const VBDS = ["one", "other"];

function placeOf(step: number): { vbd: number; offset: number } {
  return { vbd: step % 2, offset: ((Math.floor(step / 2) * STRIDE) % BLOCKS) * BLOCK_SIZE_BYTES };
}

function blockOf(step: number): Buffer {
  return Buffer.from(new Uint32Array(BLOCK_SIZE_BYTES / 4).fill(step).buffer);
}

/** Returns the two vbds as they are after so many writes. */
export function disksAfter(steps: number): Buffer[] {
  const disks = VBDS.map(() => Buffer.alloc(SIZE_BYTES));
  for (let step = Math.max(1, steps - 2 * BLOCKS); step <= steps; step++) {
    const { vbd, offset } = placeOf(step);
    blockOf(step).copy(disks[vbd]!, offset);
  }
  return disks;
}

/** Returns after how many writes the two vbds were like this. Throws if they never were. */
export function stepsOf(disks: readonly Buffer[]): number {
  const lasts = disks.map((disk) =>
    Math.max(...Array.from({ length: BLOCKS }, (_, block) => disk.readUInt32LE(block * BLOCK_SIZE_BYTES))),
  );
  const steps = Math.max(...lasts);
  if (disksAfter(steps).every((disk, vbd) => disk.equals(disks[vbd]!))) return steps;
  throw new Error(`the disks are not one instant: their last writes are ${lasts.join(" and ")}`);
}

export class BlockWriter implements Writer<ClusterHost> {
  readonly site: Site<ClusterHost>;
  #clients: ReconnectingNbdClient[] = [];
  #failure: unknown;

  private constructor(cluster: Cluster) {
    this.site = localSite(cluster);
  }

  static async start(names: readonly string[]): Promise<BlockWriter> {
    return new BlockWriter(await Cluster.start({ names, links: "data" }));
  }

  async create(host: ClusterHost): Promise<void> {
    await host.call("create", {
      name: DOMAIN,
      hypervisor: "wasm",
      memoryBytes: 8 << 20,
      vbds: [...VBDS.map((name) => ({ name, sizeBytes: SIZE_BYTES })), { name: "root", sizeBytes: 32 << 20 }],
      config: JSON.stringify({
        fillBytes: 8 << 20,
        touchedMemoryBytes: 1 << 20,
        imageVbds: VBDS,
        imageOpsPerSecond: 0,
      }),
    });
  }

  async booted(host: ClusterHost): Promise<WriterState> {
    await guestIsFilled(host, { domain: DOMAIN, onFigures: () => undefined });
    const { ok, errors } = await host.call("verify", { domain: DOMAIN });
    if (!ok) throw new Error(`the guest has found ${errors} errors`);
    const { id } = await host.call("show", { domain: DOMAIN });
    const { spec } = (await new DomainFolder({ runDir: host.runDir, id }).domain())!;
    const clients = spec.vbds
      .slice(0, VBDS.length)
      .map(
        ({ socketPath, exportName }) => new ReconnectingNbdClient({ unixPath: socketPath }, { exportName }),
      );
    this.#clients = clients;
    const steps = stepsOf(await Promise.all(clients.map((client) => client.read(0, SIZE_BYTES))));
    this.#write(clients, steps).catch((error: unknown) => {
      if (this.#clients === clients) this.#failure = error;
    });
    return { steps };
  }

  async #write(clients: readonly ReconnectingNbdClient[], done: number): Promise<void> {
    for (let step = done + 1; this.#clients === clients; step++) {
      const { vbd, offset } = placeOf(step);
      await clients[vbd]!.write(offset, blockOf(step));
      if (step % 4 === 0) await pause(10);
    }
  }

  async check(files: readonly string[]): Promise<WriterState> {
    if (this.#failure !== undefined) throw this.#failure;
    return { steps: stepsOf(await Promise.all(files.slice(0, VBDS.length).map((file) => readFile(file)))) };
  }

  async end(): Promise<void> {
    const clients = this.#clients;
    this.#clients = [];
    await Promise.all(clients.map((client) => client.close()));
  }
}
