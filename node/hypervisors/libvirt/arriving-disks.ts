/** Connects the disks of one arriving QEMU to our exports. Nearly all of that is done before the guest's memory comes. */

import { messageOf } from "../../../protocol/errors.ts";
import type { Log } from "../../system/log.ts";
import type { ProcessFile } from "../domain-folder.ts";
import type { DomainSpec } from "../hypervisor.ts";
import type { BlockdevOptions } from "../qmp/commands.ts";
import { connectImages, prepareVbds } from "../qmp/libvirt-switch.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import { parseLibvirtConfig } from "./config.ts";
import { formatOptionsIn } from "./disks.ts";
import type { Libvirt } from "./libvirt.ts";
import { connectSecondMonitor } from "./second-monitor.ts";
import type { LibvirtSockets } from "./sockets.ts";

export type ArrivingDisksDeps = { libvirt: Libvirt; sockets: LibvirtSockets; log?: Pick<Log, "warn"> };

export class ArrivingDisks {
  readonly #deps: ArrivingDisksDeps;
  readonly #spec: DomainSpec;
  /** The work that is left for `connect`; undefined unless `prepare` has succeeded. */
  #images: readonly BlockdevOptions[] | undefined;

  constructor(deps: ArrivingDisksDeps, spec: DomainSpec) {
    this.#deps = deps;
    this.#spec = spec;
  }

  /** Call this while QEMU waits for the memory. Never rejects: after a failure, `connect` does all the work. */
  async prepare(qemu: ProcessFile | undefined): Promise<void> {
    const { libvirt, log } = this.#deps;
    const { id, config } = this.#spec;
    try {
      if (qemu === undefined) throw new Error("the daemon cannot see QEMU's process");
      const monitor = await connectSecondMonitor(
        qemu.pid,
        await libvirt.xml(parseLibvirtConfig(config).uuid),
      );
      this.#images = await this.#prepare(monitor).finally(() => monitor.close());
    } catch (error) {
      log?.warn("an arriving guest's disks could not be connected in advance, so it will pause longer", {
        domain: id,
        reason: messageOf(error),
      });
    }
  }

  /** Call this when libvirt has loaded the guest. */
  async connect(qmp: QmpClient): Promise<void> {
    await connectImages(qmp, this.#images ?? (await this.#prepare(qmp)));
  }

  async #prepare(qmp: QmpClient): Promise<BlockdevOptions[]> {
    const { uuid, xml } = parseLibvirtConfig(this.#spec.config);
    const { exports: socketPath } = await this.#deps.sockets.of(uuid);
    return prepareVbds(qmp, this.#spec.vbds, { socketPath, formats: formatOptionsIn(xml) });
  }
}
