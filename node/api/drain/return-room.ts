/** Foresees whether this host's VMs could come back from a rolling maintenance. */

import { readFile } from "node:fs/promises";
import { toType } from "../../../protocol/command-text.ts";
import { qemuProcesses } from "../../control/maintain/running-guests.ts";
import { formatSize } from "../../system/sizes.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import type { HostOffer, Offered } from "./offers.ts";

const ASKED_MS = 30_000;

export class ReturnRoom {
  readonly #deps: ApiDeps;
  readonly #standIns = new Map<string, Promise<string | undefined>>();
  #spareBytes: Promise<number> | undefined;
  #bookedBytes = 0;

  constructor(deps: ApiDeps) {
    this.#deps = deps;
  }

  /**
   * A guest starts without a check of the free memory, but arrives only with one. Its departure frees just the memory
   * that it has touched, and the other VMs may be back before it.
   */
  async lackOfMemory({ id, name, memoryBytes, candidate }: Offered): Promise<string | undefined> {
    const { data, hostName } = this.#deps;
    const freeBytes = (await data().migrations.freeMemory(candidate.domain)) ?? memoryBytes;
    if (memoryBytes <= freeBytes) return undefined;
    const leftBytes = freeBytes + ((await this.#residentBytes(id, name)) ?? memoryBytes);
    if (memoryBytes <= leftBytes) return undefined;
    return (
      `it could not return: it needs ${formatSize(memoryBytes)} of memory, and ${hostName} would have ${formatSize(leftBytes)} free; ` +
      "if guests never use all of their memory, set migration.checkMemory to false there"
    );
  }

  /** Says why the host could send no VM back. A host that does not tell has answered the probe, and gets the VM. */
  faultOfStandIn(host: string): Promise<string | undefined> {
    const question = { method: "maintain-outlook", params: { hosts: [], avoided: [] } } as const;
    const fault =
      this.#standIns.get(host) ??
      this.#deps.reader.read(host, question, ASKED_MS).then(
        ({ whyNoneMoves }) => whyNoneMoves && `it could not send the VM back: ${whyNoneMoves}`,
        () => undefined,
      );
    this.#standIns.set(host, fault);
    return fault;
  }

  /** Says why the VM's recovery points would not fit here, beside those of the VMs that were booked. */
  async lackOfSpace(vm: Offered, offer: HostOffer): Promise<string | undefined> {
    const { data, hostName } = this.#deps;
    const holder = await this.#reversedFrom(vm, offer);
    if (holder === undefined) return undefined;
    this.#spareBytes ??= data().migrations.spareBytes();
    const leftBytes = Math.max(0, (await this.#spareBytes) - this.#bookedBytes);
    if (vm.diskBytes <= leftBytes) return undefined;
    return (
      `it could not return: ${hostName} would get its recovery points meanwhile, and needs ${formatSize(vm.diskBytes)} to keep them, ` +
      `but has ${formatSize(leftBytes)}; make space there, or keep no older points: ${toType`sojourn protect ${vm.name} --on ${holder} --keep 1`}`
    );
  }

  /** Counts the space that the VM's return takes. Returns what the plan has to say about it. */
  async book(vm: Offered, offer: HostOffer): Promise<string[]> {
    if ((await this.#reversedFrom(vm, offer)) === undefined) return [];
    const { data, hostName } = this.#deps;
    this.#bookedBytes += vm.diskBytes;
    const { setAside = [] } = await data().replication.heldPoints(vm.id);
    return setAside.length === 0
      ? []
      : [`its return may delete older recovery points that ${hostName} has set aside`];
  }

  /**
   * Returns the name of the host whose replication with older points would go to this host instead. The return then sets
   * those points aside, with a copy of the disks (POINTS.md §22.8).
   */
  async #reversedFrom({ id }: Offered, { replicationChanges }: HostOffer): Promise<string | undefined> {
    const { metadata, hostName } = this.#deps;
    const from = replicationChanges.find(({ to }) => to === hostName)?.from;
    if (from === undefined) return undefined;
    const { schedules = [] } = (await metadata.terms.get(id)) ?? {};
    return schedules.some(({ host, keep = 1 }) => keep > 1 && hostNameOf(this.#deps, host) === from)
      ? from
      : undefined;
  }

  /** Returns undefined for a guest without a known process. Xen frees all of a guest's memory. */
  async #residentBytes(id: string, name: string): Promise<number | undefined> {
    const { data, metadata } = this.#deps;
    const record = await metadata.domains.get(id);
    const [report] = record ? await data().status.reportAll([{ record, generations: [], guest: true }]) : [];
    const pid = report?.guest?.pid ?? (await qemuProcesses()).find((guest) => guest.name === name)?.pid;
    if (pid === undefined) return undefined;
    // The guest may have ended meanwhile.
    const status = await readFile(`/proc/${pid}/status`, "utf8").catch(() => "");
    const sizes = [...status.matchAll(/^(?:VmRSS|HugetlbPages):\s+(\d+) kB$/gm)];
    return sizes.length === 0 ? undefined : sizes.reduce((sum, [, kib]) => sum + 1024 * Number(kib), 0);
  }
}
