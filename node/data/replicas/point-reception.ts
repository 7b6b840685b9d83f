/**
 * Receives one recovery point into this host's replica of another host's VM. Before a block is overwritten, its old
 * contents go to an undo log, so that the replica can always go back to its last complete state (`copy-state.ts`).
 *
 * A point becomes durable in `#complete`: the disks are synced, and then `KeptPoints.advance` writes one synced batch.
 */

import { randomUUID } from "node:crypto";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { layersOf } from "../../../protocol/layers.ts";
import type { CopyAtDestination, DomainDescription } from "../../../protocol/messages.ts";
import {
  type Point,
  type PointKeeperMessage,
  type PointSenderMessage,
  stateAt,
} from "../../../protocol/points/messages.ts";
import { digestsOf } from "../../../storage/blocks/range-digests.ts";
import type { WritableFile } from "../../../storage/files/writable-file.ts";
import { hasMigration } from "../../../storage/metadata/journal-queries.ts";
import { mayHaveLostPower, ownCopy } from "../../../storage/metadata/own-copy.ts";
import type { HeldState, KeptPointsRecord } from "../../../storage/metadata/point-records.ts";
import type { DomainRecord, PointRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";
import type { FaultPoints } from "../../errors/fault-points.ts";
import { refusalOf } from "../../errors/peer-words.ts";
import type { Channel } from "../../transport/network.ts";
import { type CopiesDeps, describedFields, examineCopies, ownedHere } from "../domains/copies/copies.ts";
import { forgetForeignPaths } from "../domains/copies/foreign-paths.ts";
import { restoreFormerCopies } from "../domains/copies/former-copies.ts";
import { unlessDamaged } from "../domains/copies/undo-files.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import { StoredBatch } from "../transfer/stored-batch.ts";
import { changeChoices } from "./choices.ts";
import { CopyEdit } from "./copy-edit.ts";
import { haveSameDisks, haveSameVbds, isDescribed, prepareFiles } from "./copy-files.ts";
import {
  type CopyStateDeps,
  hasAllFiles,
  isAtEnd,
  isUntouched,
  namedPoint,
  stateFrom,
  type WholeState,
  wholeCommit,
} from "./copy-state.ts";
import { contentsOf } from "./foreign-writes.ts";
import type { KeptPoints } from "./kept-points.ts";
import { isSetAsideDue, refuseForeignLastState, setAsideBeforePoint } from "./last-states.ts";
import { say } from "./point-link.ts";
import { Rearrangement, type RearrangementDeps } from "./rearrangement.ts";
import { ReplicaWriter } from "./replica-writer.ts";
import { keepExport, keepTerms, type Told } from "./terms.ts";

export type ReceptionDeps = CopiesDeps &
  CopyStateDeps & {
    domains: Pick<HostDomains, "hypervisor" | "hypervisorFor" | "vbds" | "layers">;
    room: ReceptionRoom;
    faults: FaultPoints;
    kept: KeptPoints;
    /**
     * Awaited before a replica goes from one complete state to the next. `changed`: per disk, the blocks that may
     * differ. Never rejects.
     */
    beforeWhole?:
      | ((
          domain: string,
          step: { from: WholeState; to: Point; changed: readonly BlockBitmap[] },
        ) => Promise<void>)
      | undefined;
  };

type Begin = Extract<PointSenderMessage, { type: "begin" }>;

type OwnBlocks = Extract<PointKeeperMessage, { type: "own-blocks" }>;

export class PointReception {
  /** Set by `open`: the blocks in which the replica may differ from a point, if they are known. */
  ownBlocks: OwnBlocks | undefined;
  isWhole = false;
  readonly #deps: ReceptionDeps & RearrangementDeps;
  readonly #channel: Channel;
  readonly #stored: StoredBatch;
  /** Writes wait for the last answer, so that a sender which reads none cannot fill this host's memory with them. */
  #answered = Promise.resolve();
  readonly #begin: Begin;
  readonly #isFromFile: boolean;
  readonly #writer: ReplicaWriter;
  /** The files that the blocks go to. */
  #files: readonly WritableFile[] = [];
  /** The replica's record while the point arrives. */
  #arriving: PointRecord | undefined;
  /** Set if the VM has other disks than the replica. */
  #rearrangement: Rearrangement | undefined;
  #edit: CopyEdit | undefined;
  #state = "";
  /** How many points the source wants kept; undefined if it has not said that. */
  #keep: number | undefined;
  #isFrozen = false;
  /** See `KeptPoints.spareLogs`. */
  #endSparing: (() => void) | undefined;

  constructor(
    deps: ReceptionDeps & RearrangementDeps,
    { channel, begin, isFromFile }: { channel: Channel; begin: Begin; isFromFile: boolean },
  ) {
    this.#isFromFile = isFromFile;
    this.#deps = deps;
    this.#channel = channel;
    // Ignore an error: the reader of the channel notices its loss.
    this.#stored = new StoredBatch(channel, (answer) => {
      this.#answered = say(channel, answer).catch(() => undefined);
    });
    this.#begin = begin;
    this.#writer = new ReplicaWriter(deps, {
      session: begin.migration,
      onFailure: (error) => this.#failed(error),
    });
  }

  /**
   * Opens the replica. Returns its state, and what it contains of each disk. Throws the reason if the point is refused.
   */
  async open(): Promise<{ session: string; copies: CopyAtDestination[] }> {
    const { metadata, room, kept } = this.#deps;
    const { domain, migration } = this.#begin;
    await this.#refuseUnsettled(domain);
    const known = await metadata.domains.get(domain.id);
    // Do not leave this to `#examined`: if this host is fenced until then, its last state would get no undo log.
    if (known?.owner === this.#deps.self) throw ownedHere(known, this.#deps.hostName);
    await restoreFormerCopies(this.#deps, domain.id);
    const stored = await metadata.vbds.list(domain.id);
    await this.#deps.domains.vbds.gate.refuseUnmounted(
      stored.filter(({ name }) => domain.vbds.some((vbd) => vbd.name === name)),
    );
    await refuseForeignLastState(this.#deps, domain);
    await forgetForeignPaths(this.#deps, domain.id);
    const { record, isTouched } = await this.#presentRecord(known);
    const found = await ownCopy(this.#deps, domain.id);
    const isOwn = record !== undefined && !isTouched && this.#isOwn(record, known);
    const isExpected = isOwn && isDescribed(known!, domain);
    // The replica's files exist, so reserve nothing. `ReplicaWriter` checks the free space as they grow.
    if (isExpected) room.promise(migration, { diskBytes: 0, memoryBytes: 0 });
    const isReplica = found.state === "end-of-generation";
    const copies = isExpected ? copiesOf(record, domain, { isReplica }) : await this.#examined();
    await kept.keepIfLost(domain.id, { owner: this.#channel.peer, generation: this.#begin.generation });
    const rearrangement = isExpected ? undefined : await Rearrangement.of(this.#deps, known, domain);
    this.#rearrangement = rearrangement;
    let end = isReplica ? wholeOf(copies) : undefined;
    // If the VM's disks have changed, check the former ones here: `copies` describes only the new ones.
    if (isReplica && rearrangement !== undefined)
      end = (await isUntouched(await ownCopy(this.#deps, domain.id)))
        ? { generation: found.label!.generation }
        : undefined;
    let whole = record === undefined ? end : record.whole;
    if (known !== undefined && rearrangement === undefined && (await this.#losesPoints())) whole = undefined;
    // If the daemon was killed during a point, other programs' writes cannot be detected. So the source compares the
    // replica. A failed sync leaves the same record.
    const wasKilled = record !== undefined && found.state === "killed";
    // The source does not see an import, so the replica gets a new state, and the source compares it next time.
    const newState = end === undefined ? randomUUID() : stateFrom(randomUUID(), end);
    // Nothing proves that the new files of a rearrangement are as an earlier session has left them.
    const keepsState = isOwn && !wasKilled && !this.#isFromFile && rearrangement === undefined;
    this.#state = keepsState ? record.state : newState;
    const undo = record?.arriving?.undo ?? randomUUID();
    // `held` takes the lock, so any deletion of logs that does not know this name has ended afterwards.
    this.#endSparing = kept.spareLogs(undo);
    const held = await kept.held(domain.id);
    const edit = await CopyEdit.open(this.#deps, domain.id);
    this.#edit = edit;
    const beforeGrowth = async (): Promise<void> => {
      if (whole !== undefined && held !== undefined)
        await edit.mark({ source: this.#channel.peer, state: randomUUID(), whole }, { kept, undo });
    };
    const rearranged = await rearrangement?.prepare(beforeGrowth);
    const { vbds, created } = rearranged ?? (await prepareFiles(this.#deps, domain, beforeGrowth));
    const files = rearranged?.files ?? vbds;
    this.#files = await edit.openFiles(files);
    // The file of a renamed disk still has the former name.
    const named = files.map((vbd, index) => ({ ...vbd, name: domain.vbds[index]!.name }));
    this.#writer.open(
      withFormats(domain, named).map((vbd, index) => ({
        ...vbd,
        held: this.#files[index]!,
        sums: edit.sums.of(files[index]!, { isNew: created.includes(files[index]!.name) }),
      })),
    );
    // An earlier point, import or migration may have ended with a failed sync.
    if (!keepsState && !isReplica) await this.#writer.dropCached();
    const logged = files.map((file) => (rearrangement?.overwrites(file.name) === false ? undefined : file));
    // With a damaged log the replica cannot go back any more, so it is treated like a new one.
    if (whole !== undefined) whole = await edit.openLogs(undo, logged).then(() => whole, unlessDamaged);
    this.#writer.useLogs(edit.logs);
    const isAsLeft =
      record !== undefined && !isTouched && created.length === 0 && rearrangement === undefined;
    if (isAsLeft && haveSameVbds(known!, domain)) this.ownBlocks = ownBlocksOf(held);
    const isCertain = isAsLeft && !wasKilled && !this.#isFromFile && haveSameDisks(known!, domain);
    if (isCertain && whole !== undefined) this.#buildOn(record);
    await this.#markReceiving({
      known,
      vbds,
      whole,
      undo,
      created,
    });
    this.#endSparing();
    room.begin(
      migration,
      [...files, ...edit.logs].flatMap((file) => file?.path ?? []),
    );
    // An earlier session has labelled the replica as receiving. If it has written nothing, the replica is as the VM left it.
    const isStillAtEnd =
      isExpected &&
      isCertain &&
      whole !== undefined &&
      isAtEnd(record) &&
      domain.vbds.every((_, vbd) => this.#writer.changed[vbd]?.population === 0);
    return {
      session: this.#state,
      copies: isStillAtEnd ? copiesOf(record, domain, { isReplica: true }) : copies,
    };
  }

  /**
   * Whether the replica's points go, because a file is missing. Throws PEER_REFUSED if its other files are a last state.
   */
  async #losesPoints(): Promise<boolean> {
    const { domain } = this.#begin;
    if (hasAllFiles(await ownCopy(this.#deps, domain.id))) return false;
    await setAsideBeforePoint(this.#deps, domain);
    return true;
  }

  /** Lets the source send only what was written since the replica's point, whichever host has sent that point. */
  #buildOn(record: PointRecord): void {
    const since = namedPoint(record);
    if (since === undefined) return;
    // The undo logs lead back to exactly that point, also if this session is interrupted.
    this.#state = stateAt(this.#state, since);
    this.ownBlocks = { type: "own-blocks", since, isTight: true, blocks: this.#writer.changed };
  }

  /** `signal` ends a comparison's reading. */
  async received(message: PointSenderMessage, signal: AbortSignal): Promise<void> {
    this.#writer.refuseFailed();
    switch (message.type) {
      case "blocks":
      case "hole": {
        const { ticket, vbd } = message;
        const stored = (): Promise<void> => {
          this.#stored.stored(ticket);
          return this.#answered;
        };
        if (message.type === "blocks") this.#stored.arrived(message);
        if (message.type === "blocks") return this.#writer.write(vbd, message, stored);
        return this.#writer.punch(vbd, message.run, stored);
      }
      case "ask-hashes": {
        await this.#writer.idle();
        const { vbd, level, start, count } = message;
        const digests = await digestsOf(
          this.#writer.store(vbd),
          { level, start, count },
          { signal, isReceiver: true },
        );
        return say(this.#channel, { type: "hashes", vbd, level, start, digests });
      }
      case "schedules": {
        const { schedules } = message;
        const { domain, generation } = this.#begin;
        this.#keep = schedules.find(({ host }) => host === this.#deps.self)?.keep ?? 1;
        const owner = this.#channel.peer;
        await takeSchedules(this.#deps, { domain: domain.id, owner, generation, schedules });
        // `open` went by the former `keep`. Only a replica that is not being written can be set aside.
        if (this.#rearrangement !== undefined && (await isSetAsideDue(this.#deps, domain)))
          await this.#refuse(
            "it first has to set its last recovery point aside, which the next attempt does",
          );
        return;
      }
      case "choices": {
        const { domain, generation } = this.#begin;
        return changeChoices(this.#deps, { id: domain.id, generation }, () => message.choices);
      }
      case "exported":
        return keepExport(this.#deps, { domain: this.#begin.domain.id, generation: this.#begin.generation });
      case "frozen":
        this.#isFrozen = true;
        return;
      case "point":
        return this.#complete(message);
      default:
        throw new Error(`the other host sent an unexpected message: ${message.type}`);
    }
  }

  async close(): Promise<void> {
    this.#endSparing?.();
    try {
      const isDurable = await this.#flushInterrupted();
      await this.#writer.close().finally(() => this.#edit?.closeLogs());
      if (isDurable && this.#arriving !== undefined)
        await this.#edit!.abandon(this.#rearrangement?.former ?? this.#begin.domain, this.#files);
    } finally {
      if (this.#files.length > 0) await this.#deps.domains.vbds.gate.settle(this.#begin.domain.id);
      for (const file of this.#files) file.close();
      await this.#edit?.sums.close();
    }
    this.#deps.room.leave(this.#begin.migration);
  }

  /**
   * Syncs the blocks of an interrupted point, which the source counts as stored. Returns false if some may be lost. The
   * replica is then left as after a kill, so that the source compares it.
   */
  async #flushInterrupted(): Promise<boolean> {
    if (this.#arriving === undefined) return true;
    try {
      await this.#writer.flushWritten();
      return true;
    } catch (error) {
      const { id: domain } = this.#begin.domain;
      this.#deps.log.warn("a replica could not be synced; the next point compares it", { domain, error });
      return false;
    }
  }

  /** Throws PEER_REFUSED while a migration in the journal may still change the VM's owner. */
  async #refuseUnsettled({ id }: DomainDescription): Promise<void> {
    const { metadata, hostName: host } = this.#deps;
    if (!(await hasMigration(metadata, "mayChangeOwner", id))) return;
    throw new NodeError("PEER_REFUSED", { host, reason: "a migration of the VM is still in progress there" });
  }

  /**
   * Returns the replica's point record; none if the replica never got a point, or another program has written to it.
   * First undoes an interrupted point, if that came from another source or this host has rebooted since.
   */
  async #presentRecord(known: DomainRecord | undefined): Promise<{ record?: PointRecord; isTouched?: true }> {
    const { kept, domains } = this.#deps;
    const copy = await ownCopy(this.#deps, this.#begin.domain.id);
    const found = copy.point;
    if (found === undefined || known === undefined || !hasAllFiles(copy)) return {};
    let isTouched = false;
    if (found.arriving !== undefined) {
      // The undo logs repair what a loss of power has changed.
      const isSameBoot = !mayHaveLostPower(copy, domains.vbds.bootId);
      isTouched = isSameBoot && copy.state === "interrupted" && !(await isUntouched(copy));
      if (isTouched && !(await this.#keepsPoints(known.id))) return {};
      if (!isTouched && isSameBoot && this.#isOwn(found, known)) return { record: found };
      await kept.goBackToWhole(known.id).catch(unlessDamaged);
    }
    const whole = await ownCopy(this.#deps, known.id);
    const record = whole.point;
    // A replica whose first transfer was interrupted has no complete state to go back to.
    if (record?.whole === undefined || record.arriving !== undefined) return {};
    if (!isTouched && (await isUntouched(whole))) return { record };
    return (await this.#keepsPoints(known.id)) ? { record, isTouched: true } : {};
  }

  /**
   * Decides whether a replica whose files have another identity keeps its points. The source compares it in any case. The
   * points go only if another program has changed the contents: `chmod`, `touch`, a copy or a damaged block drop none.
   */
  async #keepsPoints(domain: string): Promise<boolean> {
    const { kept } = this.#deps;
    const contents = await contentsOf(this.#deps, domain);
    if (contents === "same") return true;
    const held = await kept.held(domain);
    // Keep this host's last state as owner even if the operator mounted the replica to rescue files: no other host has
    // it.
    const isUnique =
      held !== undefined && [held.newest, ...held.older].some(({ ownEndUntilMs }) => ownEndUntilMs);
    if (contents === "written" && !isUnique) return false;
    await kept.noteForeignWrite(domain);
    return true;
  }

  /** Whether this source has brought the replica to its present state, within the present generation. */
  #isOwn({ source }: PointRecord, known: DomainRecord | undefined): boolean {
    const { domain, generation } = this.#begin;
    const { peer } = this.#channel;
    return (
      source === peer &&
      known?.owner === peer &&
      known.generation === generation &&
      haveSameDisks(known, domain)
    );
  }

  /** Examines the replica as for a migration to this host. Throws if the migration would be refused. */
  async #examined(): Promise<CopyAtDestination[]> {
    const { hostName, domains, room } = this.#deps;
    const { domain, generation, dataBytes, migration } = this.#begin;
    const { copies, need, unprovedReason } = await examineCopies(this.#deps, {
      domain,
      generation,
      source: this.#channel.peer,
      bytesNeeded: dataBytes,
      // A point brings only disks, so treat the VM as off: it needs no memory here.
      isOff: true,
      repairsEnds: true,
      hypervisor: domains.hypervisorFor(domain),
    });
    if (unprovedReason !== undefined) {
      const purge = toType`sojourn destroy ${domain.id} --purge`;
      const reason = `this host has an older replica, and no proof of where the VM has moved since (${unprovedReason}); if nobody needs that replica, ${purge} there deletes it`;
      throw new NodeError("PEER_REFUSED", { host: hostName, reason });
    }
    room.promise(migration, need);
    return copies;
  }

  /** Stores that the replica is being written, before anything is. */
  async #markReceiving({
    known,
    vbds,
    whole,
    undo,
    created,
  }: {
    known: DomainRecord | undefined;
    vbds: readonly VbdRecord[];
    whole: WholeState | undefined;
    undo: string;
    created: readonly string[];
  }): Promise<void> {
    const { kept } = this.#deps;
    const { generation } = this.#begin;
    const domain = this.#rearrangement?.former ?? this.#begin.domain;
    const source = this.#channel.peer;
    const record = this.#recordOf(domain, known);
    const isKnown = known?.generation === generation && known.owner === source && isDescribed(known, domain);
    const changes = { ...(!isKnown && { domain: record }), vbds };
    await this.#edit!.mark(
      { source, state: this.#state, ...(whole && { whole }) },
      { kept, undo, changes, created },
    );
    this.#arriving = this.#edit!.record;
  }

  #recordOf(domain: DomainDescription, known: DomainRecord | undefined): DomainRecord {
    return {
      ...describedFields(domain),
      generation: this.#begin.generation,
      owner: this.#channel.peer,
      state: "away",
      createdAt: known?.createdAt ?? this.#deps.clock.wallMs(),
    };
  }

  /** Tells the source why the point cannot go on. What has arrived stays, and the next attempt continues from there. */
  async #failed(error: unknown): Promise<void> {
    await say(this.#channel, { type: "failed", ...refusalOf(error) }).catch(() => undefined);
    this.#channel.abort(new Error(messageOf(error)));
  }

  /** Fails the point if a replica file was deleted or replaced meanwhile. The next point then compares the disks. */
  async #refuseDisplaced(): Promise<void> {
    const reason = this.#edit?.displacement;
    if (reason !== undefined) await this.#refuse(reason);
  }

  async #refuse(reason: string): Promise<never> {
    const error = new NodeError("PEER_REFUSED", { host: this.#deps.hostName, reason });
    await this.#failed(error);
    throw error;
  }

  async #complete({ generation, number, atMs }: Point): Promise<void> {
    const { faults, kept, log, beforeWhole } = this.#deps;
    const { domain } = this.#begin;
    const { whole: from, arriving } = this.#arriving ?? {};
    if (generation !== this.#begin.generation || arriving === undefined)
      throw new Error("the other host sent an unexpected recovery point");
    if (layersOf(domain).length > 0) {
      await this.#deps.domains.layers.place(domain).catch(async (error: unknown) => {
        await this.#failed(error);
        throw error;
      });
    }
    await this.#writer.flush();
    await faults.point("destination-point-before-whole");
    await this.#refuseDisplaced();
    const changed = this.#writer.changed;
    await this.#writer.close();
    const point = { generation, number, atMs };
    const whole = { generation: generation - 1, point };
    const record = { source: this.#channel.peer, state: stateAt(this.#state, point), whole };
    const newest: HeldState = { ...whole, atMs, ...(this.#isFrozen && { isFrozen: true }) };
    await this.#edit!.complete(async () => {
      if (this.#rearrangement === undefined) {
        if (from !== undefined) await beforeWhole?.(domain.id, { from, to: point, changed });
        const logs = changed.map(({ population }, vbd) => ({
          vbd: domain.vbds[vbd]!.name,
          blocks: population,
        }));
        const step = { newest, undo: arriving.undo, logs, keep: this.#keep };
        const changes = await wholeCommit(this.#deps, domain, record, this.#files);
        await kept.advance(
          domain.id,
          { ...changes, sums: await this.#edit?.sums.atRest(changes.vbds) },
          step,
        );
      } else {
        await this.#rearrangement.complete(
          {
            ...(await wholeCommit(this.#deps, { ...domain, vbds: [] }, record)),
            domain: this.#recordOf(domain, this.#rearrangement.former),
            keptPoints: { domain: domain.id, keep: this.#keep ?? 1, newest, older: [] },
          },
          this.#files,
          this.#edit!.sums,
        );
      }
    });
    this.#arriving = undefined;
    this.isWhole = true;
    await faults.point("destination-point-whole");
    await say(this.#channel, { type: "whole" });
    // If this fails, for example on a full file system, the points stay until the next one is complete.
    await kept
      .prune(domain.id)
      .catch((error: unknown) =>
        log.warn("an older recovery point could not be deleted", { domain: domain.id, error }),
      );
  }
}

/**
 * Stores the schedules that the VM's host has sent. A smaller `keep` frees space at once: a full file system gets no
 * next point.
 */
export async function takeSchedules(deps: ReceptionDeps, told: Told): Promise<void> {
  const { kept, self, log } = deps;
  const { domain, schedules } = told;
  await keepTerms(deps, told);
  const { everyMs, keep: keepMax = 1 } = schedules.find(({ host }) => host === self) ?? {};
  if (everyMs === undefined) return;
  await kept
    .prune(domain, { keepMax })
    .catch((error: unknown) => log.warn("an older recovery point could not be deleted", { domain, error }));
}

function ownBlocksOf(held: KeptPointsRecord | undefined): OwnBlocks | undefined {
  if (held?.ownBlocks === undefined) return undefined;
  const { blocks, ...facts } = held.ownBlocks;
  const decoded = blocks.map(({ bitmap, blockCount }) =>
    BlockBitmap.decode(Buffer.from(bitmap, "base64"), blockCount),
  );
  return { type: "own-blocks", ...facts, blocks: decoded };
}

function copiesOf(
  { whole }: PointRecord,
  { vbds }: DomainDescription,
  { isReplica }: { isReplica: boolean },
): CopyAtDestination[] {
  const copy: CopyAtDestination =
    isReplica && whole !== undefined
      ? { kind: "replica", generation: whole.generation }
      : { kind: "unknown", reason: "it is a recovery point, not the state in which the VM left a host" };
  return vbds.map(() => copy);
}

/**
 * Returns the complete state if all disks are replicas of the same generation, as a migration leaves them; else
 * undefined.
 */
function wholeOf(copies: readonly CopyAtDestination[]): WholeState | undefined {
  const generations = copies.map((copy) => (copy.kind === "replica" ? copy.generation : 0));
  const [generation = 0] = generations;
  return generation > 0 && generations.every((each) => each === generation) ? { generation } : undefined;
}
