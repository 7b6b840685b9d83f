/** Asks the other hosts about the VMs that libvirt's hook holds back after a boot, and starts them: see held-starts.ts. */

import { setTimeout as pause } from "node:timers/promises";
import { messageOf } from "../../../../protocol/errors.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { KeyedLock } from "../../../../storage/queues.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";
import type { HeldStarts } from "../../../hypervisors/libvirt/held-starts.ts";
import type { ControlSide } from "../../../ipc/control-side.ts";
import type { DataDeps } from "../../deps.ts";
import type { HostDomains } from "../host-domains.ts";

export type AutostartsDeps = DataDeps<"self" | "metadata" | "log"> & {
  held: HeldStarts;
  control: Pick<ControlSide, "mayRun" | "isRestorable" | "refuseRestored">;
  domains: Pick<HostDomains, "start">;
  hypervisors: ReadonlyMap<string, Pick<Hypervisor, "manager">>;
};

const AGAIN_MS = 10_000;
/** After a power cut, a VM's network or file server may come up minutes later than its host. */
const STARTS_MAX = 30;

export class Autostarts {
  readonly #deps: AutostartsDeps;
  readonly #againMs: number;
  readonly #lock = new KeyedLock();
  readonly #stopped = new AbortController();

  constructor(deps: AutostartsDeps, { againMs = AGAIN_MS } = {}) {
    this.#deps = deps;
    this.#againMs = againMs;
  }

  /** Call this for each VM at the daemon's start, and when its record, copies or backups have changed. Never rejects. */
  async look(id: string): Promise<void> {
    const { signal } = this.#stopped;
    await this.#lock.run(id, async () => {
      const failed = { starts: 0, reason: "" };
      while (!signal.aborted) {
        try {
          return await this.#settle(id, failed);
        } catch (error) {
          const reason = messageOf(error);
          if (reason !== failed.reason && !signal.aborted)
            this.#deps.log.warn("libvirt's autostart of a VM has to wait", { domain: id, reason });
          failed.reason = reason;
          await pause(this.#againMs, undefined, { ref: false });
        }
      }
    });
  }

  stop(): void {
    this.#stopped.abort();
  }

  async #settle(id: string, failed: { starts: number }): Promise<void> {
    const { metadata, hypervisors, held, control, domains, log } = this.#deps;
    const record = await metadata.domains.get(id);
    const uuid = record && hypervisors.get(record.hypervisor)?.manager?.uuidOf(record.config);
    if (uuid === undefined || !this.#isOwn(record)) return;
    if ((await held.isHeld(uuid)) || (await held.isWanted(uuid))) {
      // This gives the VM up if another host has adopted it.
      await control.mayRun(id);
      if (!this.#isOwn(await metadata.domains.get(id))) return held.forgetWanted(uuid);
      await control.refuseRestored(id);
      await held.allow(uuid);
    }
    await ((await this.#hasCopy(id)) ? held.holdAfterBoot(uuid) : held.holdNoMore(uuid));
    if (!(await held.isWanted(uuid))) return;
    try {
      await domains.start(id, { isUnattended: true });
      log.info("a VM was started in place of libvirt's autostart", { domain: id });
    } catch (error) {
      await held.want(uuid);
      if (++failed.starts < STARTS_MAX) throw error;
      log.error("a VM with libvirt's autostart stays off", { domain: id, reason: messageOf(error) });
    }
    await held.forgetWanted(uuid);
  }

  #isOwn(record: DomainRecord | undefined): boolean {
    return record?.owner === this.#deps.self && record.state !== "gone";
  }

  /** Any host may have imported an export. */
  async #hasCopy(id: string): Promise<boolean> {
    const { self, metadata, control } = this.#deps;
    const copies = [...(await metadata.replications.list(id)), ...(await metadata.replicas.list(id))];
    if (copies.some(({ host }) => host !== self)) return true;
    return (await metadata.exports.list(id)).length > 0 || control.isRestorable(id);
  }
}
