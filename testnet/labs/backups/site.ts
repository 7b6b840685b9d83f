/** Three hosts that share a backup folder and a clock that the lab can set, and a VM whose disk the lab writes. */

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { mkdirSync, mkdtempSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { DomainFolder } from "../../../node/hypervisors/domain-folder.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { NbdClient } from "../../../storage/nbd/client.ts";
import { Cluster, type ClusterHost } from "../../harness/cluster.ts";
import type { Dice } from "../week/dice.ts";
import { IDLE_GUEST } from "../week/guest.ts";

export const VM = "web";
const DISK_BLOCKS = 1024;
const CHANGED_BLOCKS = 20;

export class Site {
  readonly cluster: Cluster;
  /** The mount point of the backups' disk. */
  readonly backups: string;
  /** What the VM's disk must contain. */
  readonly disk: Buffer = Buffer.alloc(DISK_BLOCKS * BLOCK_SIZE_BYTES);
  owner: ClusterHost;
  readonly #folder: string;

  private constructor(cluster: Cluster, folder: string) {
    this.cluster = cluster;
    this.#folder = folder;
    this.backups = join(folder, "backup");
    this.owner = cluster.hosts[0]!;
  }

  static async start(): Promise<Site> {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-nights-"));
    writeFileSync(join(folder, "shift"), "0");
    const env = {
      NODE_OPTIONS: `--import=${new URL("shifted-clock.ts", import.meta.url)}`,
      CLOCK_SHIFT_FILE: join(folder, "shift"),
      TZ: "UTC",
    };
    const site = new Site(await Cluster.start({ names: ["alpha", "beta", "gamma"], env }), folder);
    for (const name of ["disk", "backup"]) mkdirSync(join(folder, name));
    execFileSync("mount", ["-t", "tmpfs", "-o", "size=32m", "backups", join(folder, "disk")]);
    site.mount();
    const vbds = [{ name: "root", sizeBytes: site.disk.length }];
    await site.owner.call("create", {
      name: VM,
      hypervisor: "wasm",
      memoryBytes: 4 << 20,
      vbds,
      config: IDLE_GUEST,
    });
    return site;
  }

  get others(): ClusterHost[] {
    return this.cluster.hosts.filter((host) => host !== this.owner);
  }

  /** Sets the clock of all hosts at once. */
  setClock(atMs: number): void {
    writeFileSync(join(this.#folder, "shift.new"), `${atMs - Date.now()}`);
    renameSync(join(this.#folder, "shift.new"), join(this.#folder, "shift"));
  }

  mount(): void {
    execFileSync("mount", ["--bind", join(this.#folder, "disk"), this.backups]);
  }

  unmount(): void {
    execFileSync("umount", [this.backups]);
  }

  /** Writes scattered blocks through the guest's own export. */
  async write(dice: Dice): Promise<void> {
    const { id } = await this.owner.call("show", { domain: VM });
    const { spec } = (await new DomainFolder({ runDir: this.owner.runDir, id }).domain())!;
    const { socketPath, exportName } = spec.vbds[0]!;
    const client = await NbdClient.connect({ unixPath: socketPath }, { exportName });
    try {
      for (let left = CHANGED_BLOCKS; left > 0; left--) {
        const [offset, block] = [dice.below(DISK_BLOCKS) * BLOCK_SIZE_BYTES, randomBytes(BLOCK_SIZE_BYTES)];
        this.disk.set(block, offset);
        await client.write(offset, block);
      }
      await client.flush();
    } finally {
      client.destroy();
    }
  }

  async stop(): Promise<void> {
    await this.cluster.stop();
    execFileSync("umount", ["--lazy", "--quiet", this.backups, join(this.#folder, "disk")]);
    rmSync(this.#folder, { recursive: true });
  }
}
