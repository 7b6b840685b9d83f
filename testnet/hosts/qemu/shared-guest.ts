/**
 * A Linux guest like the one of `npm run testnet -- qemu`, moved by the same daemons. But its disks are files that all hosts
 * share, so they do not move. The comparison shows how much longer a guest pauses when its disks move with it.
 */

import { join } from "node:path";
import type { Cluster, ClusterHost } from "../../harness/cluster.ts";
import type { PauseReport } from "../../harness/figures/pause-stages.ts";
import { signalGuest } from "../../harness/guest.ts";
import type { Hop } from "../../labs/tour/options.ts";
import { GuestConsole } from "./guest-console.ts";
import { makeDisks } from "./guest-disk.ts";
import { guestConfig } from "./guest-journey.ts";
import { vbdArguments } from "./plain-guest.ts";
import type { QemuRunOptions } from "./qemu-options.ts";
import { pauseOf } from "./stages.ts";

const NAME = "linux-on-shared-storage";

export class SharedGuest {
  readonly #cluster: Cluster;
  readonly #id: string;

  private constructor(cluster: Cluster, id: string) {
    this.#cluster = cluster;
    this.#id = id;
  }

  /**
   * Boots the guest. The hosts must allow extra arguments for QEMU. Resolves when the program in the guest has begun
   * its work.
   */
  static async boot(
    cluster: Cluster,
    { options, beatPath }: { options: QemuRunOptions; beatPath: string },
  ): Promise<SharedGuest> {
    const disks = await makeDisks(join(cluster.folder, "shared"), options);
    const host = cluster.host(options.route[0]!);
    const { domain } = await host.call("create", {
      name: NAME,
      hypervisor: "qemu",
      memoryBytes: options.memory,
      vbds: [],
      config: JSON.stringify({ ...guestConfig(options, beatPath), arguments: disks.flatMap(vbdArguments) }),
    });
    const guest = new SharedGuest(cluster, domain);
    await guest.#works(host);
    return guest;
  }

  async hop({ from, to }: Hop): Promise<PauseReport> {
    const [source, destination] = [this.#cluster.host(from), this.#cluster.host(to)];
    await source.call("migrate", { domain: NAME, to });
    await this.#works(destination);
    return pauseOf({ source, destination, domain: this.#id });
  }

  /** Pauses the guest's process, so that another guest's migration has the machine to itself. */
  rest(): void {
    signalGuest(this.#cluster, this.#id, "SIGSTOP");
  }

  wake(): void {
    signalGuest(this.#cluster, this.#id, "SIGCONT");
  }

  async #works({ runDir }: ClusterHost): Promise<void> {
    const console = await GuestConsole.open(join(runDir, this.#id, "serial"));
    try {
      await console.next(({ type }) => type === "status");
    } finally {
      console.close();
    }
  }
}
