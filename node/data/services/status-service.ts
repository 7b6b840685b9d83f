/** Reports the state of VMs. These methods only read, and have a time limit: see `control/data-reads.ts`. */

import { setTimeout as pause } from "node:timers/promises";
import { hangingAmong } from "../../../storage/files/hanging-disks.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import type { Inventory } from "../../contract/schemas/hosts.ts";
import { type DomainStatus, type Hypervisor, isOff } from "../../hypervisors/hypervisor.ts";
import type { DomainReport, FullDomainReport, ReportRequest, StatusSide } from "../../ipc/data-side.ts";
import { type ProcessUsage, processUsage } from "../../system/process-usage.ts";
import { fullDisksOf, fullPathsOf } from "../domains/disks/full-disks.ts";
import { LackingBlocks } from "../domains/disks/lacking-blocks.ts";
import { unlessSilent, unregisteredVms } from "../domains/guests/unregistered.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Migrations } from "../migration/migrations.ts";
import type { Readers } from "../readers.ts";
import type { Replication } from "../replication/replication.ts";
import { availableMemoryBytes } from "../transfer/reception-room.ts";

export type StatusServiceDeps = {
  metadata: Metadata;
  domains: HostDomains;
  hypervisors: ReadonlyMap<string, Hypervisor>;
  migrations: Migrations;
  replication: Replication;
  readers: Pick<Readers, "domains">;
  /** Called when a guest has ended and its record does not say so yet. */
  ended(domain: string): void;
};

/** How long the hypervisor may take to report a VM whose disk hangs. */
const HYPERVISOR_WITHIN_MS = 500;

export class StatusService implements StatusSide {
  readonly #deps: StatusServiceDeps;
  readonly #lacking: LackingBlocks;

  constructor(deps: StatusServiceDeps) {
    this.#deps = deps;
    this.#lacking = new LackingBlocks(deps);
  }

  /**
   * Returns why a VM that was handed over does not run or lacks blocks. Also works if this host has only a migration's
   * record of the VM.
   */
  async problemOf(id: string): Promise<string | undefined> {
    return this.#deps.migrations.problemOf(id);
  }

  async reportAll(asked: readonly ReportRequest[]): Promise<(FullDomainReport | undefined)[]> {
    const only = asked.length === 1 ? asked[0]!.record.id : undefined;
    const files = Map.groupBy(await this.#deps.metadata.vbds.list(only), ({ domain }) => domain);
    // Ask for all at once: Xen then lists its domains only once.
    const looking = asked.map(({ record, guest = false }) =>
      this.#lookAt(record, { guest, files: files.get(record.id) ?? [] }).catch(() => undefined),
    );
    const looks: (FullDomainReport | undefined)[] = [];
    for (const [index, look] of (await Promise.all(looking)).entries()) {
      const { record, generations } = asked[index]!;
      // Count the lacking blocks of one VM at a time, because a VM's log of writes may take many megabytes.
      const lacking = look && (await this.#lacking.of(record, generations).catch(() => []));
      looks.push(lacking && { ...look, lacking });
    }
    return looks;
  }

  /** Returns what this process knows of a VM: the state of its guest, full file systems, migrations and exports. */
  async #lookAt(
    record: DomainRecord,
    options: { guest: boolean; files: readonly VbdRecord[] },
  ): Promise<DomainReport> {
    const { domains, migrations, replication } = this.#deps;
    const { id } = record;
    const protection = replication.look(id);
    const hypervisor = domains.hypervisor(record.hypervisor);
    const { status, hangingDisks } = await this.#statusOf(record, options.files);
    const answers = hangingDisks.length === 0;
    const fullDisks = answers ? await fullDisksOf(record, { domains, status }) : [];
    const wasOn = record.state === "running" || record.state === "suspended";
    // Some guests end without an event. Record the end now, so that other hosts do not show the VM as running.
    if (isOff(status.state) && wasOn) this.#deps.ended(id);
    const { state } = status;
    const isFull = fullDisks.length > 0;
    const detail = isFull
      ? `waits for space on ${fullPathsOf(fullDisks)}`
      : (status.detail ?? migrations.problemOf(id));
    const outgoing = migrations.summary(id);
    const incoming = migrations.incoming(id)?.phase;
    const attachment = domains.vbds.attachment(id);
    const untrusted = attachment?.untrusted().find((reason) => reason !== undefined);
    const hasGuest = !isOff(state) && domains.vbds.guestFiles(id)?.isOutdated !== true;
    const replaced = hasGuest && answers ? await domains.disks.displacement(record, status) : undefined;
    const refusal = hypervisor.manager?.resting.refusalOf(record.config);
    const own = refusal === undefined ? domains.saveWarnings.get(id) : { ...refusal, lacksDisk: false };
    const saveWarnings = [own ?? [], replication.warnings(record)].flat();
    const foreignPaths = domains.vbds.gate.foreignPaths(record);
    const isAsked = options.guest && answers && state !== "shutoff";
    const guest = isAsked ? await hypervisor.inspect(id).catch(() => undefined) : undefined;
    return {
      hypervisorState: state,
      ...(detail === undefined ? {} : { detail }),
      ...(isFull && { fullDisks }),
      ...(!answers && { hangingDisks }),
      ...(replaced && { replacedDisk: { says: replaced.message, remedy: replaced.remedy ?? "" } }),
      ...(foreignPaths.length > 0 && { foreignPaths }),
      ...(guest === undefined ? {} : { guest }),
      ...(outgoing === undefined ? {} : { outgoing }),
      ...(incoming === undefined ? {} : { incoming }),
      ...(protection.length > 0 && { protection }),
      ...(untrusted === undefined ? {} : { untrusted }),
      ...(saveWarnings.length > 0 && { saveWarnings }),
      ...(attachment === undefined
        ? {}
        : { attachment: attachment.way, uris: await domains.vbds.readersUris(record) }),
    };
  }

  /** Asks the VM's hypervisor and its disks. QEMU may hang with a disk; the state then comes from the journal. */
  async #statusOf(
    { id, hypervisor, state }: DomainRecord,
    files: readonly VbdRecord[],
  ): Promise<{ status: DomainStatus; hangingDisks: NonNullable<DomainReport["hangingDisks"]> }> {
    const { domains } = this.#deps;
    const asking = domains.hypervisor(hypervisor).status(id);
    // Avoid an unhandled rejection: the answer is awaited later, or never.
    asking.catch(() => undefined);
    // A drive that nothing uses may be asleep, and must stay so.
    const reads =
      domains.vbds.attachment(id) !== undefined || domains.jobs.list(["reception"], id).length > 0;
    const hangingDisks = (await hangingAmong(files, { reads })).map(({ name, path }) => ({
      disk: name,
      path,
    }));
    if (hangingDisks.length === 0) return { status: await asking, hangingDisks };
    const recorded: DomainStatus = {
      state: state === "running" || state === "suspended" ? state : "shutoff",
    };
    return { status: await Promise.race([asking, pause(HYPERVISOR_WITHIN_MS, recorded)]), hangingDisks };
  }

  /**
   * Returns how many blocks a replica of each of these generations lacks; undefined if that is not known. Only the host
   * that owns the VM can tell.
   */
  async lacking(id: string, generations: readonly number[]): Promise<(number | undefined)[]> {
    return this.#lacking.of(await this.#deps.domains.mine(id), generations);
  }

  async transfers(): Promise<{ restored: string[]; read: string[] }> {
    const { jobs } = this.#deps.domains;
    const restored = jobs.list(["restore", "import"]).map(({ id }) => id);
    const exported = jobs.list(["backup", "export"]).map(({ id }) => id);
    // The backup of a VM that is off has neither a job nor a pin.
    return { restored, read: [...new Set([...exported, ...jobs.pinned(), ...this.#deps.readers.domains()])] };
  }

  async inventory(): Promise<Inventory> {
    const hypervisors = [...this.#deps.hypervisors.values()];
    // Xen's guests do not share the memory of dom0.
    const own = hypervisors.find(({ freeMemoryBytes }) => freeMemoryBytes !== undefined);
    const [freeMemoryBytes, unregistered] = await Promise.all([
      unlessSilent(own?.freeMemoryBytes?.() ?? availableMemoryBytes()),
      unregisteredVms(this.#deps.metadata, hypervisors),
    ]);
    return { ...(freeMemoryBytes !== undefined && { freeMemoryBytes }), unregistered };
  }

  async usage(): Promise<ProcessUsage> {
    return processUsage();
  }
}
