/**
 * Keeps a replica's older recovery points when the VM comes to run on it (POINTS.md §22.8). A guest overwrites its
 * disks without undo logs, so the points get their own copy of the disks, in a folder beside them:
 *
 *    points-ID/root.raw          the disk at the newest point that is set aside
 *    points-ID/root.sums         its sums, copied from the replica's
 *    points-ID/root.undo-NAME    the undo logs that lead back to the older ones
 *    points-ID/points.json       which points these are. It is written last: a folder without it is deleted
 */

import { randomUUID } from "node:crypto";
import { mkdir, readFile, rm } from "node:fs/promises";
import { dirname, join } from "node:path";
import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import type { PointsLost } from "../../../protocol/messages.ts";
import { isSameState, nameOfState, OWN_END_KEPT_MS, preciousOf } from "../../../protocol/points/kept.ts";
import { syncDirectoryOf } from "../../../storage/files/byte-file.ts";
import { isPresent, namesIn } from "../../../storage/files/missing.ts";
import { occupiedBytes } from "../../../storage/files/path-size.ts";
import { changedBlocks, sumsAtPoint } from "../../../storage/logs/point-view.ts";
import {
  type HeldState,
  KeptPointsRecord,
  type OlderState,
} from "../../../storage/metadata/point-records.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import { DomainRecord, type VbdRecord } from "../../../storage/metadata/records.ts";
import { KeyedLock } from "../../../storage/queues.ts";
import { copySums } from "../../../storage/sums/copy-sums.ts";
import { fillUnknownSums } from "../../../storage/sums/scan.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import { PAGE_SUMS } from "../../../storage/sums/sum-page.ts";
import { SumSeal } from "../../../storage/sums/sum-seal.ts";
import { NodeError } from "../../errors/errors.ts";
import { checkedJson, parseCheckedJson } from "../../system/checked-json.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { formatSize } from "../../system/sizes.ts";
import type { CopyFile } from "../attachment/copy-attachment.ts";
import { type CopyOptions, copyToFile } from "../attachment/copy-file.ts";
import type { LeftOverItem } from "../domains/copies/left-over-items.ts";
import {
  MANIFEST,
  removeSetAside,
  SET_ASIDE_PREFIX,
  setAsideFolders,
  unlessDamaged,
} from "../domains/copies/undo-files.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";
import { partsOf } from "../transfer/copy.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import type { CopyStateDeps } from "./copy-state.ts";
import { displacedBy } from "./displaced-shelves.ts";
import { warningOf } from "./foreign-writes.ts";
import type { KeptPoints } from "./kept-points.ts";
import { Pin, type PinnedPoint, type PinnedVbd, type PinRequest, withSums } from "./point-pins.ts";

export type SetAsideDeps = CopyStateDeps & {
  hostName: string;
  kept: KeptPoints;
  room: Pick<ReceptionRoom, "availableBytes" | "makeRoom" | "meter">;
};

export type SetAsideOptions = {
  /** Selects among the states that would be lost; by default all are set aside. */
  only?(state: HeldState): boolean;
  /** The replica's present state would be lost too, although it is an ordinary point. */
  withNewest?: boolean;
  /** Also keep the newest existing folder of set-aside points. */
  sparesNewest?: boolean;
  signal?: AbortSignal;
};

type KeptDetail = { what: string; reason: string; missing?: string };

const Manifest = z.object({
  untilMs: z.number(),
  domain: DomainRecord,
  held: KeptPointsRecord,
  /** The checksum seals by disk name. Folders of earlier releases have none. */
  seals: z.record(z.string(), SumSeal).catch({}),
});

/** A folder with points that were set aside. */
export type Shelf = z.infer<typeof Manifest> & { folder: string };

/** The states to set aside. `skipped`: the states whose logs lead from the replica's files to `held.newest`. */
type Plan = {
  domain: DomainRecord;
  files: (CopyFile & VbdRecord)[];
  /** The paths of `files` that are not there. */
  missing: string[];
  /** True if `files` themselves are a last or later state, of which there is no other copy. */
  areFilesPrecious: boolean;
  lost: HeldState[];
  live: KeptPointsRecord;
  skipped: OlderState[];
  held: KeptPointsRecord;
  bytes: number;
};

export class SetAsidePoints {
  readonly #deps: SetAsideDeps;
  readonly #lock = new KeyedLock();
  /** The readers, with the VM and the folder that each one reads. */
  readonly #pins = new Map<Pin, { domain: string; folder: string }>();

  constructor(deps: SetAsideDeps) {
    this.#deps = deps;
  }

  /** Returns the VM's folders, the one with the newest point first. */
  async shelves(domain: string): Promise<Shelf[]> {
    const shelves: Shelf[] = [];
    for (const folder of await setAsideFolders(this.#deps.paths, domain)) {
      // A folder whose list cannot be read is left alone: its disks are plain images.
      const manifest = await readFile(join(folder, MANIFEST), "utf8")
        .then((text) => Manifest.parse(parseCheckedJson(text)))
        .catch(() => undefined);
      if (manifest !== undefined) shelves.push({ ...manifest, folder });
    }
    return shelves.sort((a, b) => b.held.newest.atMs - a.held.newest.atMs);
  }

  /** Throws POINTS_KEPT if the replica has points that a guest would destroy, and they cannot be set aside. */
  async refuseToLose(domain: string, options: SetAsideOptions): Promise<void> {
    const plan = await this.#plan(domain, options);
    if (plan === undefined) return;
    await this.#refuseIncomplete(plan);
    await this.#refuseForeign(plan);
    await this.#refuseWithoutRoom(plan);
  }

  /**
   * Throws POINTS_KEPT if the replica is at a last state, and one of its paths leads to other data. Call it before that
   * path is forgotten: afterwards the file cannot be put back.
   */
  async refuseToForget(domain: string): Promise<void> {
    const plan = await this.#plan(domain, {});
    if (plan !== undefined) await this.#refuseForeign(plan);
  }

  /**
   * Sets aside the points that a guest on the replica would destroy, durably, and returns them. `lost`: the earlier
   * points that were deleted for them. Throws POINTS_KEPT. No point may arrive meanwhile.
   */
  add(domain: string, options: SetAsideOptions = {}): Promise<{ saved: HeldState[]; lost?: PointsLost }> {
    const { kept, metadata, self, paths, clock, log } = this.#deps;
    return this.#lock.run(domain, async () => {
      const first = await this.#plan(domain, options);
      if (first === undefined) return { saved: [] };
      // Refuse before a missing file counts as another program's write: it may be put back unchanged.
      await this.#refuseIncomplete(first);
      await kept.noteForeignWrite(domain);
      const plan = await this.#plan(domain, options);
      if (plan === undefined) return { saved: [] };
      if ((await presentPoint(metadata, { domain, self }))?.arriving !== undefined)
        throw this.#refusal(plan, "its replica could not be rolled back to its last complete recovery point");
      await this.#refuseWithoutRoom(plan);
      const { displaced, lost } = await this.#displacedBy(plan, options);
      const folder = join(paths.domainFolder(domain), `${SET_ASIDE_PREFIX}${randomUUID()}`);
      const states = statesOf(plan.held);
      const weekMs = clock.wallMs() + OWN_END_KEPT_MS;
      const untilMs = Math.max(...plan.lost.map(({ ownEndUntilMs }) => ownEndUntilMs ?? weekMs));
      try {
        await mkdir(folder, { mode: 0o700 });
        const seals = await this.#copy(plan, folder, options);
        await replaceFile(
          join(folder, MANIFEST),
          checkedJson({ untilMs, domain: plan.domain, held: plan.held, seals }),
        );
        syncDirectoryOf(folder);
      } catch (error) {
        await rm(folder, { recursive: true, force: true });
        throw this.#refusal(plan, messageOf(error));
      }
      log.info("recovery points were set aside", { domain, folder, points: states.map(nameOfState) });
      for (const shelf of displaced) await this.#removeUnread(shelf);
      if (lost !== undefined)
        log.warn("recovery points that were set aside were deleted", { domain, ...lost });
      return { saved: plan.lost, ...(lost && { lost }) };
    });
  }

  /** Whether a guest on the replica would destroy points that are not set aside yet. */
  async isNeeded(domain: string, options: SetAsideOptions): Promise<boolean> {
    return (await this.#plan(domain, options)) !== undefined;
  }

  /** Returns the points that `add` would delete now. */
  async wouldLose(domain: string): Promise<PointsLost | undefined> {
    const plan = await this.#plan(domain, {});
    return plan && (await this.#displacedBy(plan, {})).lost;
  }

  async #displacedBy(
    { domain, held }: Plan,
    { sparesNewest = false }: SetAsideOptions,
  ): Promise<{ displaced: Shelf[]; lost: PointsLost | undefined }> {
    const earlier = (await this.shelves(domain.id)).map((shelf, index) => ({
      ...shelf,
      states: statesOf(shelf.held),
      keep: shelf.held.keep,
      isSpared: (sparesNewest && index === 0) || this.#pinsOf(shelf.folder).length > 0,
    }));
    return displacedBy({ states: statesOf(held), keep: held.keep }, earlier);
  }

  /**
   * Keeps a point readable until it is released; undefined if none of that name was set aside. Throws POINT_CHANGED
   * and POINT_DAMAGED.
   */
  async pin(domain: string, { point, onEnd }: PinRequest): Promise<PinnedPoint | undefined> {
    const { kept, hostName: host } = this.#deps;
    const isMeant = (state: HeldState): boolean => nameOfState(state) === point;
    return this.#lock.run(domain, async () => {
      const shelf = (await this.shelves(domain)).find(({ held }) => statesOf(held).some(isMeant));
      if (shelf === undefined) return undefined;
      const { folder, held, domain: record } = shelf;
      const state = statesOf(held).find(isMeant)!;
      const warning = warningOf(state, undefined, { domain: record.name, host, isNamed: true });
      const refuseDamaged = (cause: unknown): never => {
        unlessDamaged(cause);
        throw new NodeError(
          "POINT_DAMAGED",
          { domain: record.name, host, point: nameOfState(state) },
          { cause },
        );
      };
      const paths = { undoLog: (_domain: string, vbd: string, undo: string) => logIn(folder, vbd, undo) };
      for (const { undo, logs } of held.older.slice(0, statesOf(held).indexOf(state)))
        for (const { vbd, blocks } of logs)
          await kept.logs.with(logIn(folder, vbd, undo), 0, (log) => log.verify(blocks)).catch(refuseDamaged);
      const vbds = withFormats(record, record.vbds).map((vbd) => ({
        ...vbd,
        path: imageIn(folder, vbd),
        sums: sumsOfShelf(shelf, vbd),
      }));
      const pin = new Pin({ paths, logs: kept.logs, host, onEnd }, { state, domain: record, vbds, warning });
      await pin.follow(held, undefined);
      this.#pins.set(pin, { domain, folder });
      return pin;
    });
  }

  /** Returns the VMs with a pin. */
  pinned(): string[] {
    return [...this.#pins].flatMap(([pin, { domain }]) => (pin.isReleased ? [] : [domain]));
  }

  /** Stores the new seal of a disk in the folder, unless that was deleted meanwhile. */
  seal({ folder, held }: Shelf, disk: string, seal: SumSeal): Promise<void> {
    return this.#lock.run(held.domain, async () => {
      const shelf = (await this.shelves(held.domain)).find((each) => each.folder === folder);
      if (shelf === undefined) return;
      const { folder: _folder, seals, ...manifest } = shelf;
      await replaceFile(
        join(folder, MANIFEST),
        checkedJson({ ...manifest, seals: { ...seals, [disk]: seal } }),
      );
    });
  }

  /** Lists the folders of all VMs, for `sojourn purge`. */
  async leftOver(): Promise<LeftOverItem[]> {
    const found: LeftOverItem[] = [];
    for (const domain of await this.#domains()) {
      for (const { folder, held, untilMs } of await this.shelves(domain)) {
        const { point, generation } = held.newest;
        const names = statesOf(held).map(nameOfState);
        const points = names.length === 1 ? `point ${names[0]}` : `points ${names.at(-1)} to ${names[0]}`;
        const isReplaceable = statesOf(held).every(({ ownEndUntilMs }) => ownEndUntilMs === undefined);
        const sooner = isReplaceable ? " or until enough newer points are set aside here" : "";
        const file = {
          path: folder,
          bytes: await bytesOfFolder(folder),
          generation: point?.generation ?? generation,
          reason: `${points}, set aside and kept until ${new Date(untilMs).toISOString().slice(0, 10)}${sooner}`,
        };
        found.push({ kind: "set-aside", domain, files: [file], remove: () => this.#remove(domain, folder) });
      }
    }
    return found;
  }

  /** Deletes the folder, and ends its readers. Returns it, because the gate may keep it. */
  #remove(domain: string, folder: string): Promise<string[]> {
    return this.#lock.run(domain, async () => {
      for (const pin of this.#pinsOf(folder)) await pin.end("the point was purged");
      await removeSetAside(this.#deps.domains.vbds.gate, domain, folder);
      return [folder];
    });
  }

  /** Deletes the folders that have expired, and those that a crash has left incomplete. */
  async sweep(): Promise<void> {
    const { paths, clock } = this.#deps;
    for (const domain of await this.#domains()) {
      await this.#lock.run(domain, async () => {
        for (const folder of await setAsideFolders(paths, domain))
          if (!isPresent(join(folder, MANIFEST)))
            await removeSetAside(this.#deps.domains.vbds.gate, domain, folder);
        for (const shelf of await this.shelves(domain))
          if (shelf.untilMs <= clock.wallMs()) await this.#removeUnread(shelf);
      });
    }
  }

  async #domains(): Promise<string[]> {
    // Only a replica that has got points can have set some aside, and its record stays until the VM is purged.
    return (await this.#deps.metadata.keptPoints.list()).map(({ domain }) => domain);
  }

  /** Chooses the states to set aside. Undefined if all states that a guest would destroy are already saved. */
  async #plan(id: string, { only = () => true, withNewest }: SetAsideOptions): Promise<Plan | undefined> {
    const { kept, metadata, domains, paths, clock } = this.#deps;
    const live = await kept.held(id);
    if (live === undefined) return undefined;
    const precious = preciousOf(live, clock.wallMs());
    const lost = [...new Set([...(withNewest ? [live.newest] : []), ...precious])].filter(only);
    if (lost.length === 0) return undefined;
    const safe = (await this.shelves(id)).flatMap(({ held }) => statesOf(held));
    const unsaved = lost.filter((state) => !safe.some((each) => isSameState(each, state)));
    if (unsaved.length === 0) return undefined;
    const domain = (await metadata.domains.get(id))!;
    const files = await domains.vbds.filesOf(domain);
    const missing = files.map(({ path }) => path).filter((path) => !isPresent(path));
    // Without one of the files, no state can be pinned. But the other files may themselves be a last state.
    const areFilesPrecious = unsaved[0] === live.newest && precious[0] === live.newest;
    const hasRemains = areFilesPrecious && missing.length < files.length;
    if (missing.length > 0 && !hasRemains) return undefined;
    const all = statesOf(live);
    // When ordinary points are set aside, include the newest point. If only this host's last state as owner is set
    // aside, store it as plain images without undo logs.
    const first = lost.some(({ ownEndUntilMs }) => ownEndUntilMs === undefined) ? 0 : all.indexOf(lost[0]!);
    const needed = live.older.slice(0, all.indexOf(lost.at(-1)!));
    const { undo: _undo, logs: _logs, ...newest } = all[first] as OlderState;
    const logs = needed.flatMap(({ undo, logs }) => logs.map(({ vbd }) => paths.undoLog(id, vbd, undo)));
    return {
      domain,
      files,
      missing,
      areFilesPrecious,
      lost,
      live,
      skipped: needed.slice(0, first),
      held: { domain: id, keep: await this.keepOf(live), newest, older: needed.slice(first) },
      bytes: bytesIn([...files.map(({ path }) => path), ...logs]),
    };
  }

  /** The replica's record gets a larger `keep` only with the next point, so the schedule counts too. */
  async keepOf({ domain, keep }: KeptPointsRecord): Promise<number> {
    const { metadata, self } = this.#deps;
    const schedule = (await metadata.terms.get(domain))?.schedules.find(({ host }) => host === self);
    return Math.max(keep, schedule?.keep ?? 1);
  }

  /** Nothing can be set aside if a file is missing, and the others must not be overwritten. */
  async #refuseIncomplete(plan: Plan): Promise<void> {
    const [missing] = plan.missing;
    if (missing === undefined) return;
    await this.#deps.domains.vbds.gate.refuseUnmounted(plan.files);
    throw this.#refusal(plan, `${missing} is missing`, missing);
  }

  /** Like `#refuseIncomplete`, for a path that leads to other data. Does not refuse if no disk is left to keep. */
  async #refuseForeign(plan: Plan): Promise<void> {
    if (!plan.areFilesPrecious) return;
    const present = plan.files.filter(({ path }) => !plan.missing.includes(path));
    const foreign: string[] = [];
    for (const file of present)
      if ((await this.#deps.domains.vbds.gate.examine(file)).foreign !== undefined) foreign.push(file.path);
    if (foreign.length > 0 && foreign.length < present.length)
      throw this.#refusal(plan, `${foreign[0]} leads to other data`, foreign[0]);
  }

  async #refuseWithoutRoom(plan: Plan): Promise<void> {
    const spareBytes = Math.max(0, await this.#deps.room.availableBytes());
    if (plan.bytes <= spareBytes) return;
    throw this.#refusal(
      plan,
      `the copy needs ${formatSize(plan.bytes)} of disk space, and only ${formatSize(spareBytes)} are available`,
    );
  }

  #refusal({ domain, lost, live }: Plan, reason: string, missing?: string): NodeError {
    const older = lost.filter(({ ownEndUntilMs }) => ownEndUntilMs === undefined).length;
    const later = lost.filter(({ isLaterState }) => isLaterState).length;
    const what = [
      ...(older > 0
        ? [ordinaryText(older, { hasNewest: lost[0] === live.newest && !lost[0].ownEndUntilMs })]
        : []),
      ...(later > 0 ? ["a later state"] : []),
      ...(older + later < lost.length ? ["its own last state from before the adoption"] : []),
    ].join(" and ");
    const names = { domain: domain.name, host: this.#deps.hostName };
    return new NodeError("POINTS_KEPT", {
      ...names,
      what,
      reason,
      ...(missing !== undefined && { missing }),
    });
  }

  async #copy(
    { domain, files, live, skipped, held, bytes: neededBytes }: Plan,
    folder: string,
    { signal }: SetAsideOptions,
  ): Promise<Shelf["seals"]> {
    const { paths, kept, room, domains, hostName: host } = this.#deps;
    await room.makeRoom(neededBytes);
    const meter = room.meter();
    const copying: CopyOptions = {
      signal,
      take: (bytes) => {
        if (!meter.take(bytes)) throw new Error("the host's disk has no spare space left");
      },
    };
    for (const { undo, logs } of skipped)
      for (const { vbd, blocks } of logs)
        await kept.logs.with(paths.undoLog(domain.id, vbd, undo), 0, (log) => log.verify(blocks));
    const onEnd = async (): Promise<void> => undefined;
    const vbds = await withSums(domains.vbds.sums, files);
    const base = new Pin({ paths, logs: kept.logs, host, onEnd }, { state: held.newest, domain, vbds });
    const seals: Shelf["seals"] = {};
    try {
      await base.follow(live, undefined);
      for (const [vbd, file] of files.entries()) {
        const [disk, image] = [base.vbds[vbd]!, imageIn(folder, file)];
        // Only checksums can show that a block is lost, and a changed state has none.
        const hasSums = !held.newest.isChanged;
        const onUnreadable = (block: number): void => void disk.sums.damaged.add(block);
        await copyToFile(file, image, {
          ...copying,
          segments: disk.segments,
          ...(hasSums && { onUnreadable }),
        });
        if (hasSums) seals[file.name] = await shelveSums(disk, image);
      }
    } finally {
      await base.release();
    }
    for (const { undo, logs } of held.older) {
      for (const { vbd } of logs) {
        const path = paths.undoLog(domain.id, vbd, undo);
        await copyToFile(path, logIn(folder, vbd, undo), copying);
      }
    }
    return seals;
  }

  /** Deletes the folder, unless a backup or a test boot reads it. */
  async #removeUnread({ folder, domain }: Shelf): Promise<void> {
    if (this.#pinsOf(folder).length === 0)
      await removeSetAside(this.#deps.domains.vbds.gate, domain.id, folder);
  }

  #pinsOf(folder: string): Pin[] {
    for (const pin of this.#pins.keys()) if (pin.isReleased) this.#pins.delete(pin);
    return [...this.#pins].flatMap(([pin, read]) => (read.folder === folder ? [pin] : []));
  }
}

/** Whether the error is the refusal to set points aside. */
export function isPointsKept(error: unknown): error is NodeError & { detail: KeptDetail } {
  return error instanceof NodeError && error.code === "POINTS_KEPT";
}

/** Returns the states, the newest first. */
export function statesOf({ newest, older }: KeptPointsRecord): HeldState[] {
  return [newest, ...older];
}

export function imageIn(folder: string, { name, isQcow2 }: { name: string; isQcow2?: true }): string {
  return join(folder, `${name}.${isQcow2 ? "qcow2" : "raw"}`);
}

function ordinaryText(count: number, { hasNewest }: { hasNewest: boolean }): string {
  if (hasNewest) return count === 1 ? "a point" : `${count} points`;
  return count === 1 ? "an older point" : `${count} older points`;
}

function sumsIn(folder: string, vbd: string): string {
  return join(folder, `${vbd}.sums`);
}

/** Copies the sums that the disk had at the pinned point beside `image`, its copy in the folder. */
async function shelveSums({ name, sizeBytes, sums, segments }: PinnedVbd, image: string): Promise<SumSeal> {
  const copy = await copySums(sums, sumsIn(dirname(image), name));
  try {
    for (const run of changedBlocks(segments(), sizeBytes).runs())
      for (const part of partsOf(run, PAGE_SUMS)) copy.set(part.start, sumsAtPoint(sums, segments(), part));
    await fillUnknownSums(image, copy);
    return await copy.seal();
  } finally {
    await copy.close();
  }
}

/** Opens the sums of a disk in the folder. They are unknown if they have no seal. */
export function sumsOfShelf(
  { folder, seals }: Shelf,
  { name, sizeBytes }: DomainRecord["vbds"][number],
  { readOnly = true } = {},
): SumFile {
  const [path, seal] = [sumsIn(folder, name), seals[name]];
  if (seal?.sizeBytes === sizeBytes) return SumFile.open(path, seal, { readOnly });
  return SumFile.create(path, { sizeBytes, readOnly });
}

export function logIn(folder: string, vbd: string, undo: string): string {
  return join(folder, `${vbd}.undo-${undo}`);
}

function bytesIn(paths: readonly string[]): number {
  return paths.reduce((sum, path) => sum + (isPresent(path) ? occupiedBytes(path) : 0), 0);
}

async function bytesOfFolder(folder: string): Promise<number> {
  return bytesIn((await namesIn(folder)).map((name) => join(folder, name)));
}
