/** Receives recovery points of other hosts' VMs. There is one session for each VM at a time. */

import { addAbortListener } from "node:events";
import { messageOf } from "../../../protocol/errors.ts";
import { POINTS_PROTOCOL, PROTOCOL_VERSION } from "../../../protocol/limits.ts";
import type { DomainDescription, Point, PointsLost, SourceMessage } from "../../../protocol/messages.ts";
import { isSameState, nameOfState } from "../../../protocol/points/kept.ts";
import type { PointSenderMessage } from "../../../protocol/points/messages.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { hasHome } from "../../../storage/files/disk-threads.ts";
import type { HeldState, KeptPointsRecord } from "../../../storage/metadata/point-records.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import type { SumSeal } from "../../../storage/sums/sum-seal.ts";
import { pointsText } from "../../contract/replication-notes.ts";
import { NodeError } from "../../errors/errors.ts";
import { refusalOf } from "../../errors/peer-words.ts";
import type { ControlSide } from "../../ipc/control-side.ts";
import type { HeldPoint, HeldPoints } from "../../ipc/held-points.ts";
import type { Channel, Network } from "../../transport/network.ts";
import { forgetForeignPaths } from "../domains/copies/foreign-paths.ts";
import type { LeftOverItem } from "../domains/copies/left-over-items.ts";
import { renamesOf } from "../domains/copies/renamed-copies.ts";
import { awaitDisks, hangingDiskOf } from "../domains/disks/answering-disks.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Job, Jobs } from "../domains/jobs.ts";
import { HAS_ZSTD } from "../transfer/packing/zstd.ts";
import { exactPoint, namedPoint, type WholeState } from "./copy-state.ts";
import { foreignWriteOf } from "./foreign-writes.ts";
import { KeptPoints } from "./kept-points.ts";
import { giveUpText } from "./last-states.ts";
import {
  discardReplica,
  type LeftOverDeps,
  leftOverPoints,
  type Unwanted,
  unwantedOf,
} from "./left-over-points.ts";
import { pointCodec, say, senderMessages } from "./point-link.ts";
import type { PinnedPoint, PinRequest } from "./point-pins.ts";
import { PointReception, type ReceptionDeps, takeSchedules } from "./point-reception.ts";
import { fallbackOf } from "./postcopy-undo.ts";
import { isWorthContinuing, PrecopyUndo } from "./precopy-undo.ts";
import { isPointsKept, type SetAsideOptions, SetAsidePoints, type Shelf } from "./set-aside.ts";
import { keepExport, keepTerms } from "./terms.ts";

export type IncomingPointsDeps = Omit<ReceptionDeps, "kept"> &
  Pick<LeftOverDeps, "findingsOf"> & {
    domains: Pick<HostDomains, "hypervisor" | "jobs">;
    control: Pick<ControlSide, "isPointLost">;
  };

/** `mayDropPoints`: the operator gives the replica's other states up. */
type AdoptionChoice = { point: string | undefined; isFailover: boolean; mayDropPoints?: boolean | undefined };

type Losing = Pick<SetAsideOptions, "withNewest">;

/** A session that has not sent its first message after this time is ended. */
const FIRST_MESSAGE_TIMEOUT_MS = 10_000;
/** At most this many points arrive at the same time. Other hosts try again. */
const AT_ONCE_MAX = 64;

/** How often points that were set aside are checked for expiry. */
const SWEEP_EVERY_MS = 3_600_000;

const ARRIVALS = ["reception", "import"] as const;

export class IncomingPoints {
  readonly #deps: IncomingPointsDeps & ReceptionDeps;
  readonly #jobs: Jobs;
  /** The replicas that are going back to their last complete state. */
  readonly #goingBack = new Map<string, Promise<WholeState | undefined>>();
  readonly #aside: SetAsidePoints;
  #sweeping: NodeJS.Timeout | undefined;

  constructor(deps: IncomingPointsDeps) {
    this.#deps = { ...deps, kept: new KeptPoints(deps) };
    this.#aside = new SetAsidePoints(this.#deps);
    this.#jobs = deps.domains.jobs;
    this.#jobs.pinned = () => [...this.#deps.kept.pinned(), ...this.#aside.pinned()];
    this.#jobs.endPins = (domain, reason) => this.#deps.kept.endPins(domain, reason);
  }

  /** Call this before the network starts. */
  async serve(network: Pick<Network, "handle">): Promise<void> {
    await network.handle(POINTS_PROTOCOL, (channel, connection) => {
      const lost = new AbortController();
      connection.onClose(() => lost.abort(new Error("the connection was closed")));
      return this.#accept(channel, { lost: lost.signal });
    });
    const sweep = (): Promise<void> =>
      this.#aside
        .sweep()
        .catch((error: unknown) =>
          this.#deps.log.warn("old recovery points could not be deleted", { error }),
        );
    this.#sweeping = setInterval(sweep, SWEEP_EVERY_MS).unref();
    await sweep();
  }

  /**
   * Receives a point from an export file. The channel names the exporting host as its peer, but that host takes no
   * part.
   */
  receiveFromFile(channel: Channel): Promise<void> {
    return this.#accept(channel, { isFromFile: true });
  }

  async stop(): Promise<void> {
    clearInterval(this.#sweeping);
    await this.#jobs.stop(ARRIVALS);
  }

  /** Returns the states that this host's replica can be started from, the newest first. */
  async list(domain: string): Promise<HeldPoint[]> {
    const held = await this.#deps.kept.held(domain);
    return held === undefined ? [] : pointsIn(held);
  }

  /**
   * Like `list`, and checks the files for writes by other programs. Adds `exact`, the point that a migration to this
   * host could use as its base, and the points that were set aside.
   */
  async held(domain: string): Promise<HeldPoints> {
    const { metadata, self } = this.#deps;
    const hanging = await hangingDiskOf(this.#deps, domain);
    if (hanging !== undefined) throw hanging;
    const arriving =
      this.#jobs.list(ARRIVALS, domain).length > 0 && (await presentPoint(metadata, { domain, self }));
    const exact = arriving ? namedPoint(arriving) : await exactPoint(this.#deps, domain);
    const { point: fallback } = (await fallbackOf(this.#deps, domain)) ?? {};
    // In post-copy this host owns the VM, and still has the point that its replica had.
    const newest = fallback && { ...fallback.whole, atMs: fallback.whole.point?.atMs ?? fallback.labelledAt };
    const listed = newest ? pointsIn({ domain, keep: 1, newest, older: [] }) : await this.list(domain);
    const write =
      exact === undefined && listed.length > 0 && !fallback
        ? await foreignWriteOf(this.#deps, domain)
        : undefined;
    const points = listed.map(
      (point): HeldPoint => (write?.isWritten ? { ...point, isChanged: true } : point),
    );
    const setAside = (await this.#aside.shelves(domain))
      .flatMap(({ held, untilMs }) => pointsIn(held).map((point) => ({ ...point, untilMs })))
      .filter(
        (point, index, all) =>
          ![...points, ...all.slice(0, index)].some(
            ({ name, atMs }) => name === point.name && atMs === point.atMs,
          ),
      );
    return { points, ...(exact && { exact }), ...(setAside.length > 0 && { setAside }) };
  }

  /** Keeps a state of the replica readable while newer points arrive. Throws POINT_UNKNOWN, POINT_CHANGED, USAGE. */
  async pin(domain: string, request: PinRequest): Promise<PinnedPoint> {
    if (hasHome()) await awaitDisks(this.#deps, domain);
    return this.#deps.kept.pin(domain, request, () => this.#jobs.refuse({ id: domain }, "pin"));
  }

  /** Returns the folders with points that were set aside. */
  shelves(domain: string): Promise<Shelf[]> {
    return this.#aside.shelves(domain);
  }

  sealAside(shelf: Shelf, disk: string, seal: SumSeal): Promise<void> {
    return this.#aside.seal(shelf, disk, seal);
  }

  /** Like `pin`, for a point that was set aside. Undefined if there is none of that name, or the replica has it too. */
  async pinSetAside(domain: string, request: PinRequest): Promise<PinnedPoint | undefined> {
    if (request.point === undefined || (await this.list(domain)).some(({ name }) => name === request.point))
      return undefined;
    return this.#aside.pin(domain, request);
  }

  /**
   * Whether a migration of this VM cannot keep the replica's newest point by undo logs, because a disk has another name.
   * That point then has to be set aside too: `withNewest`.
   */
  async losesNewest(domain: DomainDescription): Promise<boolean> {
    const { metadata, self, domains } = this.#deps;
    if ((await presentPoint(metadata, { domain: domain.id, self }))?.whole === undefined) return false;
    return (await renamesOf({ metadata, hypervisor: domains.hypervisorFor(domain) }, domain)).copies.size > 0;
  }

  /** Throws POINTS_KEPT if a guest on the replica would destroy points, and they cannot be set aside. */
  refuseToLose(domain: { id: string }, losing: Losing = {}): Promise<void> {
    return this.#aside.refuseToLose(domain.id, losing);
  }

  /** See `KeptPoints.keepIfLost`. Call this before `setAside`. */
  keepIfLost(domain: string, source: { owner: string; generation: number }): Promise<void> {
    return this.#deps.kept.keepIfLost(domain, source);
  }

  /**
   * Sets aside the points that a migration to this host would destroy. Returns the earlier ones that gave way.
   * Call this after `settle`. Throws POINTS_KEPT.
   */
  async setAside(domain: string, signal: AbortSignal, losing: Losing = {}): Promise<PointsLost | undefined> {
    const add = () => this.#aside.add(domain, { ...losing, signal });
    return (await this.#jobs.run({ id: domain }, "rollback", add)).lost;
  }

  /** See `PrecopyUndo.of`. Call this after `settle`. */
  precopyUndo(domain: DomainDescription): Promise<PrecopyUndo | undefined> {
    return PrecopyUndo.of(this.#deps, domain);
  }

  /** Returns what `setAside` would return now. */
  wouldLose(domain: string): Promise<PointsLost | undefined> {
    return this.#aside.wouldLose(domain);
  }

  /**
   * Prepares the adoption of the replica's state `point`, by default the newest one: sets all other states aside. Throws
   * POINT_UNKNOWN and POINTS_KEPT. Unless the voters have decided, also throws POINT_CHANGED for a point that the
   * operator has not named. Returns notes for the operator. Only call this within `fromWhole`.
   */
  async beforeAdoption(
    { id, name: domain }: { id: string; name: string },
    { point, isFailover, mayDropPoints }: AdoptionChoice,
  ): Promise<string[]> {
    const { kept, hostName: host } = this.#deps;
    if ((await kept.held(id)) === undefined) return [];
    await this.#refuseOthersFiles(id);
    const { state: chosen } = await kept.find(id, point);
    const isChanged = await kept.isChanged(id, point);
    if (isChanged && point === undefined && !isFailover)
      throw new NodeError("POINT_CHANGED", { domain, host, point: nameOfState(chosen), way: "adopt" });
    const notes = isChanged ? ["its disks have the changes of another program"] : [];
    if (mayDropPoints) return notes;
    const { saved, lost } = await this.#aside.add(id, allBut(chosen)).catch((error: unknown) => {
      if (!isPointsKept(error)) throw error;
      const { what, reason } = error.detail;
      throw new NodeError("POINTS_KEPT", { domain, host, what, reason, isAdoption: true });
    });
    if (saved.length > 0) notes.push(`it has set aside its recovery ${pointsText(saved.map(nameOfState))}`);
    if (lost) notes.push(`it has deleted the set-aside ${pointsText(lost.points)}: ${lost.reason}`);
    return notes;
  }

  /** Says why an adoption of the newest state could not set the others aside; undefined if it could. */
  async adoptionObstacle(id: string): Promise<string | undefined> {
    const { kept, metadata, hostName, clock } = this.#deps;
    const held = await kept.held(id);
    if (held === undefined) return undefined;
    try {
      await this.#aside.refuseToLose(id, allBut(held.newest));
      return undefined;
    } catch (error) {
      if (!isPointsKept(error)) throw error;
      const { what, reason } = error.detail;
      const { name } = (await metadata.domains.get(id))!;
      const remedy = giveUpText(held, { name, host: hostName, nowMs: clock.wallMs() });
      return `it cannot set aside ${what}: ${reason}; free some space there, or ${remedy}`;
    }
  }

  /** Throws FILE_UNUSABLE or VBD_BUSY if a guest on the replica would overwrite other data. It may run on a copy of it. */
  async #refuseOthersFiles(id: string): Promise<void> {
    const { metadata, domains } = this.#deps;
    const { gate } = domains.vbds;
    for (const vbd of await domains.vbds.vbdsOf((await metadata.domains.get(id))!)) {
      if (!(await gate.examine(vbd)).isAlike) await gate.refuseForeign(vbd);
      await gate.refuseUsed(vbd);
    }
  }

  /** Lists the points that `sojourn purge` may delete: see `left-over-points.ts`, and those that were set aside. */
  async leftOver(): Promise<LeftOverItem[]> {
    const found: LeftOverItem[] = [];
    for (const { domain } of await this.#deps.metadata.points.list()) {
      const unwanted = await unwantedOf(this.#deps, domain);
      const files = await leftOverPoints(this.#deps, domain, unwanted);
      const remove = async (): Promise<string[]> => [
        ...(await this.#removeUnwanted(domain, unwanted)),
        ...files.flatMap(({ path, stays }) => (stays ? [path] : [])),
      ];
      found.push({ kind: "points", domain, files, remove });
    }
    return [...found, ...(await this.#aside.leftOver())];
  }

  /** Returns the files that it leaves. */
  async #removeUnwanted(
    domain: string,
    { isGivenUp, damaged, whole, cutShort }: Unwanted,
  ): Promise<string[]> {
    if (whole !== undefined) {
      const left = await this.#jobs.run({ id: domain }, "rollback", async () => {
        // Check again: a recovery point may have become complete meanwhile.
        const isStill = (await unwantedOf(this.#deps, domain)).whole !== undefined;
        return isStill ? discardReplica(this.#deps, domain) : undefined;
      });
      if (left !== undefined) return left;
    }
    // The held states lack those whose logs are missing, so storing them forgets these.
    if (damaged.length > 0) await this.#deps.kept.commit(domain, {}, (held) => held);
    await this.#deps.kept.prune(domain, { isGivenUp });
    if (cutShort !== undefined) await this.fromWhole(domain, async () => undefined);
    return [];
  }

  /** Call this when a VM's record has changed. Deletes the undo logs if this host owns the VM now. Never rejects. */
  async changed(domain: string): Promise<void> {
    const { kept, log } = this.#deps;
    await kept
      .forget(domain)
      .catch((error: unknown) => log.info("undo logs were not deleted", { domain, error }));
  }

  /**
   * Takes a complete replica back to an older point. Only call this within `fromWhole`. Throws POINT_UNKNOWN,
   * STORAGE_CORRUPT.
   */
  goBackTo(domain: string, point: string): Promise<WholeState> {
    return this.#deps.kept.goBackTo(domain, point);
  }

  /** Rolls the replica back to its last complete state, then runs `work` with that state and exclusive access. */
  fromWhole<T>(domain: string, work: (whole: WholeState | undefined) => Promise<T>): Promise<T> {
    return this.#jobs.run({ id: domain }, "rollback", async () => work(await this.#goBack(domain)));
  }

  /**
   * Rolls the replica back to its last complete state, before a migration of the VM to this host. Returns the point
   * that the replica then equals, if that is certain. Leaves the blocks of a failed migration if the next one is faster
   * with them. Never rejects.
   */
  async settle(domain: string, losing: Losing = {}): Promise<Point | undefined> {
    try {
      await this.#jobs.run({ id: domain }, "rollback", () => forgetForeignPaths(this.#deps, domain));
      return await this.#jobs.run({ id: domain }, "rollback", async () => {
        // Points can only be set aside from a complete replica.
        if ((await isWorthContinuing(this.#deps, domain)) && !(await this.#aside.isNeeded(domain, losing)))
          return undefined;
        await this.#goBack(domain);
        return exactPoint(this.#deps, domain);
      });
    } catch (error) {
      // The replica counts as unknown, and the migration compares it.
      this.#deps.log.warn("a replica could not be rolled back to its last recovery point", { domain, error });
      return undefined;
    }
  }

  /** Rolls the replica back. Callers that come at the same time share one rollback. */
  #goBack(domain: string): Promise<WholeState | undefined> {
    const known = this.#goingBack.get(domain);
    if (known !== undefined) return known;
    const going = this.#deps.kept.goBackToWhole(domain).finally(() => this.#goingBack.delete(domain));
    this.#goingBack.set(domain, going);
    return going;
  }

  async #accept(
    channel: Channel,
    { isFromFile = false, lost }: { isFromFile?: boolean; lost?: AbortSignal },
  ): Promise<void> {
    const decoder = pointCodec.decodeSender();
    const messages = senderMessages(channel, decoder);
    const patience = setTimeout(
      () => channel.abort(new Error("the other host sent no message")),
      FIRST_MESSAGE_TIMEOUT_MS,
    );
    const first = await messages.next().finally(() => clearTimeout(patience));
    if (!first.done && first.value.type === "schedules") return this.#told(channel, first.value, messages);
    if (first.done || first.value.type !== "begin")
      throw new Error("the first replication message must be `begin`");
    const begin = first.value;
    const { domain } = begin;
    const job = await this.#admit(begin, channel.peer, isFromFile).catch((error) => refuse(channel, error));
    if (job === undefined) return;
    addAbortListener(job.signal, () => channel.abort(job.signal.reason as Error));
    const reception = new PointReception(
      { ...this.#deps, aside: this.#aside },
      { channel, begin, isFromFile },
    );
    try {
      const accepted = await reception.open().catch((error: unknown) => refuse(channel, error));
      if (accepted === undefined) return;
      decoder.setVbds(domain.vbds.map(({ sizeBytes }) => sizeBytes));
      // A sender of 0.6.0 still needs to be told of all but `zstd`, although every host has them.
      await say(channel, {
        type: "abilities",
        names: ["kept-points", "holes", "sparse-regions", ...(HAS_ZSTD ? ["zstd"] : [])],
      });
      if (reception.ownBlocks !== undefined) await say(channel, reception.ownBlocks);
      await say(channel, { type: "accept", version: PROTOCOL_VERSION, ...accepted, memoryTaken: 0 });
      const signal = lost ? AbortSignal.any([job.signal, lost]) : job.signal;
      for await (const message of messages) await reception.received(message, signal);
      await channel.close();
    } catch (error) {
      // The other host may close the connection as soon as it has its answer.
      if (!reception.isWhole)
        this.#deps.log.info("a point was cut short", { domain: domain.id, reason: messageOf(error) });
      channel.abort(error instanceof Error ? error : new Error(messageOf(error)));
    } finally {
      await reception
        .close()
        .catch((error: unknown) =>
          this.#deps.log.warn("a replica could not be closed cleanly", { domain: domain.id, error }),
        );
      job.finish();
    }
  }

  /** Stores what the VM's host says between two points. */
  async #told(
    channel: Channel,
    { domain, generation, schedules }: Extract<SourceMessage, { type: "schedules" }>,
    rest: AsyncIterator<PointSenderMessage, unknown>,
  ): Promise<void> {
    const known = await this.#deps.metadata.domains.get(domain);
    const isOwner = known?.owner === channel.peer && known.generation === generation;
    const told = { domain, owner: channel.peer, generation, schedules };
    const isBusy = this.#jobs.list(["rollback", "purge"], domain).length > 0;
    if (isOwner) await (isBusy ? keepTerms : takeSchedules)(this.#deps, told);
    const next = await rest.next();
    if (!next.done && next.value.type === "exported" && isOwner) await keepExport(this.#deps, told);
    // Believe any member: this host may not have heard of the VM's last move, and only keeps a state for longer.
    if (!next.done && next.value.type === "set-back") await this.#deps.kept.keepUpTo(domain, next.value);
    await channel.close();
  }

  async #admit(
    { domain: { id }, version }: Extract<SourceMessage, { type: "begin" }>,
    peer: string,
    isFromFile: boolean,
  ): Promise<Job> {
    const { hostName: host } = this.#deps;
    await awaitDisks(this.#deps, id);
    await this.#jobs.untilTidied(id);
    // A new session from the same host replaces its earlier one, whose lost connection may not have been noticed yet.
    const [earlier] = this.#jobs.list(["reception"], id);
    if (earlier?.host === peer) await earlier.end("the VM's host began to send another recovery point");
    if (version !== PROTOCOL_VERSION)
      throw new NodeError("PEER_VERSION", { host, ours: version, theirs: PROTOCOL_VERSION });
    if (this.#jobs.list(ARRIVALS).length >= AT_ONCE_MAX)
      throw new NodeError("PEER_REFUSED", {
        host,
        reason: `that host is already receiving ${AT_ONCE_MAX} recovery points, which is the limit`,
      });
    return this.#jobs.begin({ id, host: peer }, isFromFile ? "import" : "reception");
  }
}

/** Selects the states that an adoption of `chosen` would destroy. */
function allBut(chosen: HeldState): SetAsideOptions {
  return { only: (state) => !isSameState(state, chosen), withNewest: true };
}

/** Converts the replica's states to the form sent to other processes and hosts, the newest first. */
function pointsIn({ newest, older }: KeptPointsRecord): HeldPoint[] {
  return [{ ...newest, logs: [] }, ...older].map(
    ({ atMs, isFrozen, ownEndUntilMs, isLaterState, isChanged, logs, ...state }) => ({
      name: nameOfState(state),
      atMs,
      isFrozen: isFrozen === true,
      bytes: logs.reduce((sum, { blocks }) => sum + blocks * BLOCK_SIZE_BYTES, 0),
      ...(ownEndUntilMs !== undefined && { ownEndUntilMs }),
      ...(isLaterState && { isLaterState }),
      ...(isChanged && { isChanged }),
    }),
  );
}

async function refuse(channel: Channel, error: unknown): Promise<undefined> {
  const { code, reason } = refusalOf(error);
  await say(channel, { type: "refuse", code, reason });
  await channel.close();
  return undefined;
}
