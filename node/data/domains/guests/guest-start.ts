/** Notices that another program, such as libvirt, has started a guest, and opens that guest's disks. */

import { messageOf } from "../../../../protocol/errors.ts";
import { hangingAmong } from "../../../../storage/files/hanging-disks.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { type Hypervisor, isOff, type Manager } from "../../../hypervisors/hypervisor.ts";
import { HeldStarts } from "../../../hypervisors/libvirt/held-starts.ts";
import { hangingDiskOf } from "../disks/answering-disks.ts";
import { displacementsLater } from "../disks/guest-files.ts";
import { Autostarts, type AutostartsDeps } from "./autostarts.ts";
import { type GuestEndDeps, noteEnd } from "./guest-end.ts";
import { isInLine } from "./present-guest.ts";

export type GuestStartDeps = Omit<GuestEndDeps, "migrations"> & {
  hypervisors: ReadonlyMap<string, Pick<Hypervisor, "manager">>;
  migrations: Pick<GuestEndDeps["migrations"], "outgoing" | "incoming">;
};

type HostDeps = Pick<AutostartsDeps, "control"> & {
  config: { dataDir: string; libvirt: { socketFolder: string } };
  /** Called when a guest runs again after a pause. */
  onResume(domain: string): void;
};

/**
 * Polling interval for all VMs. It catches start events that could not be handled because the VM was migrating, or a
 * disk file had been moved or deleted.
 */
const POLL_EVERY_MS = 30_000;

export class GuestStarts {
  readonly #deps: GuestStartDeps & GuestEndDeps & HostDeps;
  readonly #autostarts: Autostarts;
  readonly #watched = new Set<Manager>();
  readonly #stopped = new AbortController();
  /** The VMs that the regular check is looking at. */
  readonly #polled = new Set<string>();
  #timer: NodeJS.Timeout | undefined;

  constructor(deps: GuestStartDeps & GuestEndDeps & HostDeps) {
    const { dataDir, libvirt } = deps.config;
    this.#deps = deps;
    this.#autostarts = new Autostarts({ ...deps, held: new HeldStarts(dataDir, libvirt.socketFolder) });
  }

  /** Starts watching. Call this after the running guests' disks are open and migrations have resumed. */
  start(): void {
    this.#timer = setInterval(() => void this.poll(), POLL_EVERY_MS).unref();
    void this.#own().then((records) => records.map((record) => this.#watch(record)));
  }

  stop(): void {
    clearInterval(this.#timer);
    this.#stopped.abort();
    this.#autostarts.stop();
  }

  /** Call this when a VM's record has changed. We subscribe to libvirt's events only once it manages one of our VMs. */
  changed(id: string): void {
    const { hypervisors, metadata } = this.#deps;
    if (this.#timer === undefined || [...hypervisors.values()].every(({ manager }) => !manager)) return;
    metadata.domains.get(id).then(
      (record) => record && this.#watch(record),
      // The metadata has been closed, because the daemon stops.
      () => undefined,
    );
  }

  #watch({ id: domain, hypervisor: kind }: DomainRecord): void {
    const manager = this.#deps.hypervisors.get(kind)?.manager;
    if (manager === undefined) return;
    void this.#autostarts.look(domain);
    if (this.#watched.has(manager)) return;
    this.#watched.add(manager);
    const changed = async (uuid?: string, only?: "resumed"): Promise<void> => {
      for (const { id, hypervisor, config, state } of await this.#own()) {
        if (hypervisor !== kind || (uuid !== undefined && manager.uuidOf(config) !== uuid)) continue;
        if (only === undefined) void this.#look(id);
        // libvirt reports a boot as a resume too.
        else if (state === "suspended") this.#deps.onResume(id);
      }
    };
    manager.watchGuests((...event) => void changed(...event).catch(() => undefined), this.#stopped.signal);
  }

  /** The regular check. It skips VMs whose disks hang. */
  async poll(): Promise<void> {
    for (const record of await this.#own()) {
      const files = this.#deps.domains.vbds.guestFiles(record.id)?.held ?? [];
      if ((await hangingAmong(files)).length > 0) continue;
      const displacements = await displacementsLater(this.#deps.domains.vbds, record.id);
      if (this.#polled.has(record.id) || isInLine(this.#deps.domains, record, displacements)) continue;
      this.#polled.add(record.id);
      await this.#look(record.id);
      this.#polled.delete(record.id);
    }
  }

  /** Checks the guest's current state. The event may be stale: the guest may have ended or restarted since. */
  async #look(id: string): Promise<void> {
    await noteEnd(id, this.#deps);
    if (!this.#stopped.signal.aborted) await noteStart(id, this.#deps);
  }

  async #own(): Promise<DomainRecord[]> {
    const { self, metadata, hypervisors } = this.#deps;
    // Ignore the error: the metadata has been closed, because the daemon stops.
    const records = await metadata.domains.list().catch(() => []);
    return records.filter(
      ({ owner, state, hypervisor }) => owner === self && state !== "gone" && hypervisors.has(hypervisor),
    );
  }
}

/** Opens the disks of a guest that has started, and closes those of one that has ended. Never rejects. */
export async function noteStart(id: string, deps: GuestStartDeps): Promise<void> {
  try {
    await deps.domains.exclusive(id, () => note(id, deps));
  } catch (error) {
    const reason = messageOf(error);
    deps.log.warn("the disks of a guest could not be opened", { domain: id, reason });
  }
}

async function note(id: string, { self, metadata, domains, migrations }: GuestStartDeps): Promise<void> {
  // The regular check tries again.
  if ((await hangingDiskOf({ metadata }, id)) !== undefined) return;
  const record = await metadata.domains.get(id);
  if (record?.owner !== self || isInLine(domains, record)) return;
  // Skip a VM that migrates. The start makes its migration fail, and the next check then records the start.
  if (migrations.outgoing(id) !== undefined || migrations.incoming(id) !== undefined) return;
  // Do not measure the files of a VM that is off: another program may be replacing them.
  if (isOff((await domains.hypervisor(record.hypervisor).status(id)).state)) await domains.closeLeft(record);
  else await domains.fit(record);
}
