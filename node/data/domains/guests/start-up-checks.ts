/** Finds out, when the daemon starts, what has become of this host's guests while it was down. */

import { setTimeout as pause } from "node:timers/promises";
import { messageOf } from "../../../../protocol/errors.ts";
import { hangingAmong, type ProbeOptions } from "../../../../storage/files/hanging-disks.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { type Hypervisor, hasEnded } from "../../../hypervisors/hypervisor.ts";
import { firstWhenAnswering, hangingDiskOf } from "../disks/answering-disks.ts";
import type { HostVbds, HostVbdsDeps } from "../disks/host-vbds.ts";
import { tellSizes } from "../disks/vbd-growth.ts";
import type { Jobs } from "../jobs.ts";
import { isTheirs } from "./boot.ts";
import { twinsOf } from "./twins.ts";

type Deps = Pick<HostVbdsDeps, "self" | "metadata" | "hypervisors" | "log">;

/** The methods of `HostDomains` that the checks need. */
type Domains = {
  jobs: Jobs;
  vbds: HostVbds;
  hypervisor(kind: string): Hypervisor;
  exclusive<T>(id: string, work: () => Promise<T>): Promise<T>;
  mine(id: string): Promise<DomainRecord>;
  fitIfPossible(record: DomainRecord): Promise<DomainRecord>;
  store(changes: { domain: DomainRecord }): Promise<void>;
};

/** Delay before the hypervisor is asked again. After a power cut, libvirt or xenstore may start later than the daemon. */
const AGAIN_MS = 2_000;

export class StartUpChecks {
  /** True once `begin` has been called for all VMs. */
  haveBegun = false;
  readonly #domains: Domains;
  readonly #deps: Deps;
  readonly #pending = new Set<string>();
  /** The checks that wait for a disk. */
  readonly #postponed = new Map<string, Promise<void>>();
  #allAsked: Promise<unknown> | undefined;

  constructor(domains: Domains, deps: Deps) {
    this.#domains = domains;
    this.#deps = deps;
  }

  /**
   * True until the VM's hypervisor has answered the start-up check. A guest found off meanwhile is recorded as crashed.
   */
  isPending(id: string): boolean {
    return this.#pending.has(id);
  }

  /** Resolves when the VM's check is over; undefined unless that waits for a disk. */
  postponed(id: string): Promise<void> | undefined {
    return this.#postponed.get(id);
  }

  /** Checks the VM now, or, if one of its disks hangs, when that answers. */
  async begin(record: DomainRecord): Promise<void> {
    // Ask all disks at once first, so that the start waits only once for a file server with many of them.
    this.#allAsked ??= this.#deps.metadata.vbds.list().then((files) => hangingAmong(files));
    await this.#allAsked;
    const hanging = await hangingDiskOf(this.#deps, record.id, probeOf(record));
    if (hanging === undefined) await this.#begin(record);
    else this.#postpone(record, hanging);
  }

  #postpone(known: DomainRecord, { message: reason }: Error): void {
    const { self, metadata, log } = this.#deps;
    const { id, generation } = known;
    log.warn("a VM's disks are served when they answer", { domain: id, reason });
    const work = async (): Promise<void> => {
      const record = await metadata.domains.get(id);
      if (record?.owner === self && record.generation === generation) await this.#begin(record);
    };
    const checked = firstWhenAnswering(this.#deps, id, { ...probeOf(known), work })
      // The metadata has been closed, because the daemon stops.
      .catch(() => undefined)
      .finally(() => this.#postponed.delete(id));
    this.#postponed.set(id, checked);
  }

  /** Opens the disks of a guest that has run on, or records its end. Repeats that later if the hypervisor does not answer. */
  async #begin(record: DomainRecord): Promise<void> {
    await this.#check(record);
    // Ignore the error: the metadata has been closed, because the daemon stops.
    if (this.isPending(record.id)) this.#repeat(record).catch(() => undefined);
  }

  /** Keeps libvirt from starting a VM that no host owns, as after a repair or with a new key. Never rejects. */
  async keepAway(record: DomainRecord): Promise<void> {
    const { self, metadata, hypervisors, log } = this.#deps;
    const hypervisor = hypervisors.get(record.hypervisor);
    if (hypervisor?.manager === undefined) return;
    try {
      if ((await twinsOf(metadata, hypervisor, record)).some(({ owner }) => owner === self)) return;
      await hypervisor.manager.resting.staysAway(
        this.#domains.vbds.spec(record, await metadata.vbds.list(record.id)),
      );
    } catch (error) {
      const reason = messageOf(error);
      log.error("libvirt could not be kept from starting a VM that no host owns", {
        domain: record.id,
        reason,
      });
    }
  }

  async #repeat({ id, generation }: DomainRecord): Promise<void> {
    const { self, metadata } = this.#deps;
    while (this.isPending(id)) {
      await pause(AGAIN_MS, undefined, { ref: false });
      const known = await metadata.domains.get(id);
      // Ask without the VM's lock: the request may take long.
      if (known && !(await this.#answers(known))) continue;
      await this.#domains.exclusive(id, async () => {
        const record = await metadata.domains.get(id);
        if (record?.owner !== self || record.generation !== generation) this.#pending.delete(id);
        else if (!this.#domains.jobs.isMoving(id)) await this.#check(record);
      });
    }
  }

  async #answers({ id, hypervisor }: DomainRecord): Promise<boolean> {
    const asking = this.#domains.hypervisor(hypervisor).status(id);
    // The first check has logged the error.
    return asking.then(
      ({ isSilent }) => !isSilent,
      () => false,
    );
  }

  /** Runs the start-up check for one VM. Never rejects. */
  async #check(record: DomainRecord): Promise<void> {
    const domains = this.#domains;
    const { id } = record;
    try {
      const hypervisor = domains.hypervisor(record.hypervisor);
      // The last process may have died while it slowed the guest. Do not wait: libvirt may not answer yet.
      hypervisor.cpuCap?.lift(id).catch((error: unknown) => {
        this.#deps.log.warn("a guest's CPU limit from an earlier migration could not be lifted", {
          domain: id,
          reason: messageOf(error),
        });
      });
      const wasOn = record.state === "running" || record.state === "suspended";
      // The check stays pending if the question fails.
      if (wasOn) this.#pending.add(id);
      // A reboot may have lost the VM's folder, and libvirt starts guests without it.
      await hypervisor.manager?.resting.findsOwned(
        domains.vbds.spec(record, await this.#deps.metadata.vbds.list(id)),
      );
      const status = await hypervisor.status(id);
      if (status.isSilent && hypervisor.manager !== undefined) this.#pending.add(id);
      else this.#pending.delete(id);
      // Another program may have written to the disks since the guest's unseen end. So end the process, whose list of
      // changed blocks lacks those writes. The disks are then compared.
      if (wasOn && status.holdsDisks && !isTheirs(hypervisor, record)) await hypervisor.destroy(id);
      else if (status.state !== "shutoff") await this.#openLeft(record);
      // Record the guest's end now, because other hosts get this record as soon as this host reconnects. Read the
      // record again: its disks may have grown.
      if (hasEnded(status)) await domains.vbds.noteEnd(record, status);
      if (hasEnded(status) && wasOn)
        await domains.store({ domain: { ...(await domains.mine(id)), state: "crashed" } });
    } catch (error) {
      this.#deps.log.error("a VM's disks could not be served to its guest", {
        domain: id,
        reason: messageOf(error),
      });
    }
  }

  /** Opens the disks of a VM that ran on while the daemon was down. The disks may have grown meanwhile. */
  async #openLeft(record: DomainRecord): Promise<void> {
    const domains = this.#domains;
    const fitting = await domains.fitIfPossible(record);
    await domains.vbds.open(fitting);
    // The earlier process may have died before it told the guest a disk's new size, so tell it now. Ignore the error: a
    // disk is never enlarged under a guest that cannot be told, so that guest knows the size since its start.
    await tellSizes(domains, fitting, await domains.vbds.vbdsOf(fitting)).catch(() => undefined);
  }
}

/** A drive without running guests may be asleep, and must stay so. */
function probeOf({ state }: DomainRecord): ProbeOptions {
  return { reads: state === "running" || state === "suspended" };
}
