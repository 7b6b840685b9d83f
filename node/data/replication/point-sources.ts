/**
 * Opens the disks of this host's VMs for recovery points, whether they run or are off, and says what was written since
 * a point. The record of what each replica lacks survives a stop of the VM or of the daemon, as long as nothing writes to
 * the closed files.
 */

import { createHash } from "node:crypto";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { Lack, Point } from "../../../protocol/messages.ts";
import { isSamePoint } from "../../../protocol/points/kept.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import type { TermsRecord } from "../../../storage/metadata/point-records.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { fits, NOT_FOLLOWED } from "../attachment/writes-since.ts";
import { hangingDiskOf } from "../domains/disks/answering-disks.ts";
import { disksOf } from "../domains/disks/closed-writes.ts";
import { changeOf } from "../domains/disks/vbd-identity.ts";
import type { HostDomains, Writes } from "../domains/host-domains.ts";
import { changeTerms, schedulesOf } from "../replicas/terms.ts";
import { stoppedDisks } from "../snapshot/disks.ts";
import { WriteTracking } from "../snapshot/write-tracking.ts";
import { backupAsHost, isOfBackup, LackingCopies, ReplicaLacks } from "./lacking-copies.ts";
import type { FirstAnswer } from "./outgoing-point.ts";
import { resumeSets, saveSets, trackFrom } from "./sets-at-stop.ts";
import { type KeepLacks, StoredLacks, type StoredLacksDeps } from "./stored-lacks.ts";

export type PointSourcesDeps = StoredLacksDeps & { self: string; domains: HostDomains };

/** The newest may have failed, and a VM may have two folders. */
const TRAVELLING_BACKUPS_MAX = 3;

type Rest = NonNullable<TermsRecord["rest"]>;

export class PointSources {
  readonly #deps: PointSourcesDeps;
  readonly #stored: StoredLacks;
  readonly #firstAnswers = new Map<string, Map<string, FirstAnswer>>();
  /** Several hosts may get their last point at the same time, and each adds itself to the list. */
  readonly #noting = new SerialQueue();

  constructor(deps: PointSourcesDeps) {
    this.#deps = deps;
    this.#stored = new StoredLacks(deps);
  }

  /** Returns what is known of the replicas of a VM whose disks are open; undefined if they are not. */
  running(id: string): LackingCopies | undefined {
    const attachment = this.#deps.domains.vbds.attachment(id);
    return attachment?.points && LackingCopies.ofRunning(attachment);
  }

  /** See `PointRequest.firstAnswers`. */
  firstAnswers(id: string): Map<string, FirstAnswer> {
    const answers = this.#firstAnswers.get(id) ?? new Map<string, FirstAnswer>();
    this.#firstAnswers.set(id, answers);
    return answers;
  }

  /** Call this when the VM has left, or blocks were added to its closed logs. */
  forget(id: string): void {
    this.#firstAnswers.delete(id);
    this.#deps.domains.vbds.closedWrites.forget(id);
  }

  /** See `StoredLacks.expect`. */
  expect(stay: Pick<DomainRecord, "id" | "generation" | "vbds">): KeepLacks {
    return this.#stored.expect(stay);
  }

  /** Takes over what the last daemon knew. Call this before any disk is opened. Never rejects. */
  async resume(): Promise<void> {
    try {
      await resumeSets(this.#deps);
      await this.#resumeResting();
    } catch (error) {
      this.#deps.log.warn("what the replicas lack could not be read, so they are compared", { error });
    }
  }

  /** The last point of a VM that is off lacks nothing, however the last daemon has ended. */
  async #resumeResting(): Promise<void> {
    const { metadata, domains, self } = this.#deps;
    const resumed = new Set(domains.vbds.closedWrites.domains);
    for (const { domain, owner, rest } of await metadata.terms.list()) {
      if (rest === undefined || owner !== self || resumed.has(domain)) continue;
      const record = await metadata.domains.get(domain);
      if (record?.owner !== self || !isOffState(record.state) || rest.described !== this.#described(record))
        continue;
      if ((await hangingDiskOf(this.#deps, domain, { reads: true })) !== undefined) continue;
      // libvirt may have started the guest, and the last daemon may have died before it had recorded that.
      if (!(await this.#areUnchanged(record, rest.identities))) continue;
      const disks = disksOf(record, await domains.vbds.vbdsOf(record));
      const lacks = rest.points.map((got) => ({ ...got, blocks: noBlocks(record) }));
      trackFrom(this.#deps, record, { disks, identities: rest.identities, lacks });
    }
  }

  /** Closes the disks of all VMs, because the daemon stops. Then stores what their replicas and backups lack. */
  async closeAll(): Promise<void> {
    const { domains, log } = this.#deps;
    await domains.vbds.stopAll();
    await saveSets(this.#deps, (record, lacks) => this.#useful(record, lacks)).catch((error: unknown) => {
      log.warn("what the replicas lack could not be saved, so they will be compared", { error });
    });
  }

  /**
   * Opens the disks of a VM that is off. The caller holds the VM's lock, and closes `copies.disks`. `rest`: what
   * `noteRest` needs afterwards.
   */
  async resting(record: DomainRecord): Promise<{ copies: LackingCopies; rest: Omit<Rest, "points"> }> {
    const { domains } = this.#deps;
    await domains.closeLeft(record);
    const { written, untrusted } = await domains.writesNow(record);
    const vbds = await domains.vbds.vbdsOf(record);
    const identities = vbds.map(({ identity }) => identity ?? {});
    const since = await domains.vbds.closedWrites.atRest(record, vbds);
    const disks = await stoppedDisks(domains, record, {
      isSinceClosed: true,
      since,
      writes: async () => (vbd) => written[vbd],
    });
    const generation = { written: () => written.map((blocks) => blocks.clone()), untrusted: () => untrusted };
    return {
      copies: new LackingCopies(disks, generation),
      rest: { identities, described: this.#described(record) },
    };
  }

  /** Stores that a host got this point while the VM was off. It needs no further point until the VM changes. */
  async noteRest(
    record: DomainRecord,
    rest: Omit<Rest, "points">,
    got: Rest["points"][number],
  ): Promise<void> {
    await this.#noting.run(async () => {
      const others = (await this.#rest(record))?.points.filter(({ host }) => host !== got.host) ?? [];
      await changeTerms(this.#deps, record, (terms) => ({
        ...terms,
        rest: { ...rest, points: [...others, got] },
      }));
    });
  }

  /** Whether the VM is off, and nothing has changed since the host got this point. */
  async isLast(record: DomainRecord, host: string, point: Point | undefined): Promise<boolean> {
    const { points = [] } = (await this.#rest(record)) ?? {};
    return points.some((got) => got.host === host && isSamePoint(got.point, point));
  }

  /**
   * Returns the blocks that were written since the host's point; undefined if that is not known. With `written`, the
   * blocks of the present generation, it also knows points from before the VM's arrival.
   */
  async since(
    record: DomainRecord,
    host: string,
    point: Point,
    written?: readonly BlockBitmap[],
  ): Promise<readonly BlockBitmap[] | undefined> {
    const tracked = await this.#trackedSince(record, host, point);
    if (tracked !== undefined || written === undefined) return tracked;
    return (await this.#stored.of(record, written)).find((lack) => isSameBase(lack, { host, point }))?.blocks;
  }

  /** Says why `since` does not know a point. */
  async whyUnknown(record: DomainRecord): Promise<string> {
    const { vbds } = this.#deps.domains;
    const since =
      vbds.attachment(record.id)?.points?.since ??
      (await vbds.closedWrites.unchanged(record, await vbds.vbdsOf(record)))?.since;
    return since?.lostBecause ?? NOT_FOLLOWED;
  }

  /** Returns `since` for each point that a replica may have now. The scheduled replicas come first, and backups last. */
  async lacks(record: DomainRecord, written: readonly BlockBitmap[]): Promise<Lack[]> {
    const isOpen = this.#deps.domains.vbds.attachment(record.id) !== undefined;
    const last = isOpen ? [] : ((await this.#rest(record))?.points ?? []);
    const tracked = isOpen ? this.running(record.id)?.lacks : await this.#closed(record);
    const all = [
      ...last.map((got) => ({ ...got, blocks: noBlocks(record) })),
      ...(tracked?.all() ?? []),
      ...(await this.#stored.of(record, written)),
    ];
    const ofBackups = all.filter(({ host, blocks }) => isOfBackup(host) && fits(blocks, record));
    return [...(await this.#useful(record, all)), ...ofBackups.slice(0, TRAVELLING_BACKUPS_MAX)];
  }

  /** Whether `sinceBackup` may know this backup. Opens no disk. */
  async hasBackup({ id }: DomainRecord, name: string): Promise<boolean> {
    return (await this.#stored.hostsOf(id)).includes(backupAsHost(name));
  }

  /** Returns the blocks that were written since a backup which an earlier host has made; undefined if that is not known. */
  async sinceBackup(
    record: DomainRecord,
    name: string,
    { written, untrusted }: Pick<Writes, "written" | "untrusted">,
  ): Promise<readonly BlockBitmap[] | undefined> {
    if (untrusted.some((reason) => reason !== undefined)) return undefined;
    return (await this.#stored.of(record, written)).find(({ host }) => host === backupAsHost(name))?.blocks;
  }

  /** Drops repeated sets, and those of points that their replicas have left behind. */
  async #useful(record: DomainRecord, lacks: readonly Lack[]): Promise<Lack[]> {
    if (lacks.length === 0) return [];
    return (await schedulesOf(this.#deps, record.id))
      .flatMap(({ host, point }) =>
        lacks.filter((lack) => lack.host === host && !isBefore(lack.point, point)),
      )
      .filter(({ blocks }) => fits(blocks, record))
      .filter((lack, index, all) => all.findIndex((each) => isSameBase(each, lack)) === index);
  }

  /** As `ReplicaLacks.since`, also for a VM that is off. */
  async #trackedSince(record: DomainRecord, host: string, point: Point): Promise<BlockBitmap[] | undefined> {
    if (this.#deps.domains.vbds.attachment(record.id) !== undefined)
      return this.running(record.id)?.lacks.since(host, point);
    if (await this.isLast(record, host, point)) return noBlocks(record);
    return (await this.#closed(record))?.since(host, point);
  }

  /** Returns what the replicas lacked when the guest ended; undefined if the VM's files have changed since. */
  async #closed(record: DomainRecord): Promise<ReplicaLacks | undefined> {
    const { vbds } = this.#deps.domains;
    const closed = await vbds.closedWrites.unchanged(record, await vbds.vbdsOf(record));
    const writes = closed?.identities && WriteTracking.known(closed.since);
    return writes && ReplicaLacks.trackedBy(writes);
  }

  async #rest(record: DomainRecord): Promise<Rest | undefined> {
    const { metadata, self } = this.#deps;
    const terms = await metadata.terms.get(record.id);
    const rest = terms?.owner === self ? terms.rest : undefined;
    if (rest?.described !== this.#described(record)) return undefined;
    return (await this.#areUnchanged(record, rest.identities)) ? rest : undefined;
  }

  async #areUnchanged(record: DomainRecord, identities: readonly VbdRecord["identity"][]): Promise<boolean> {
    for (const [index, vbd] of (await this.#deps.domains.vbds.vbdsOf(record)).entries()) {
      const identity = identities[index];
      if (identity === undefined) return false;
      if ((await changeOf({ ...vbd, identity }).catch(() => "unreadable")) !== undefined) return false;
    }
    return true;
  }

  /** A digest of everything that a replica's host is told about the VM. */
  #described(record: DomainRecord): string {
    const text = JSON.stringify([record.generation, this.#deps.domains.describe(record)]);
    return createHash("sha256").update(text).digest("hex");
  }
}

function isSameBase(lack: Lack, { host, point }: Omit<Lack, "blocks">): boolean {
  return lack.host === host && isSamePoint(lack.point, point);
}

function isBefore(point: Point, other: Point | undefined): boolean {
  return other !== undefined && (point.generation - other.generation || point.number - other.number) < 0;
}

function noBlocks({ vbds }: DomainRecord): BlockBitmap[] {
  return vbds.map(({ sizeBytes }) => new BlockBitmap(blockCountOf(sizeBytes)));
}
