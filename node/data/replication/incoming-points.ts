/** Receives points of other hosts' domains. There is one session for each domain at a time. */

import { messageOf } from "../../../protocol/errors.ts";
import { POINTS_PROTOCOL, PROTOCOL_VERSION } from "../../../protocol/limits.ts";
import type { Point, SourceMessage } from "../../../protocol/messages.ts";
import { nameOfState } from "../../../protocol/points/kept.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import { NodeError } from "../../errors/errors.ts";
import { refusalOf } from "../../errors/peer-words.ts";
import type { LeftOver } from "../../ipc/data-side.ts";
import type { HeldPoint, HeldPoints } from "../../ipc/held-points.ts";
import type { Channel, Network } from "../../network/network.ts";
import { HAS_ZSTD } from "../transfer/packing/zstd.ts";
import { exactPoint, namedPoint, type WholeState } from "./copy-state.ts";
import { KeptPoints } from "./kept-points.ts";
import { leftOverPoints, unscheduled } from "./left-over-points.ts";
import { pointCodec, say, senderMessages } from "./point-link.ts";
import type { PinnedPoint, PinWish } from "./point-pins.ts";
import { PointReception, type ReceptionParts } from "./point-reception.ts";
import { keepTerms } from "./terms.ts";

export type IncomingPointsParts = Omit<ReceptionParts, "kept"> & {
  /** True while a migration of the domain to or from this host is not over. */
  isMoving(domain: string): boolean;
};

/** A session that has not sent its first message after this time is ended. */
const FIRST_MESSAGE_TIMEOUT_MS = 10_000;
/** At most this many points arrive at the same time. Other hosts try again. */
const AT_ONCE_MAX = 64;

type Arrival = { channel: Channel; isFromFile: boolean; ended: Promise<void> };

export class IncomingPoints {
  readonly #parts: IncomingPointsParts & ReceptionParts;
  readonly #arrivals = new Map<string, Arrival>();
  /** The domains for which no point may arrive now, each with the number of `without` calls in progress. */
  readonly #barred = new Map<string, number>();
  /** The copies that are going back to their last whole state. */
  readonly #goingBack = new Map<string, Promise<WholeState | undefined>>();

  constructor(parts: IncomingPointsParts) {
    this.#parts = { ...parts, kept: new KeptPoints(parts) };
  }

  /** Call this before the network starts. Without this handler, other hosts take this one for an earlier version. */
  async serve(network: Pick<Network, "handle">): Promise<void> {
    await network.handle(POINTS_PROTOCOL, (channel) => this.#accept(channel));
  }

  /**
   * Receives a point from a courier's file. The channel names the exporting host as its peer, but that host takes no
   * part.
   */
  receiveFromFile(channel: Channel): Promise<void> {
    return this.#accept(channel, true);
  }

  async stop(): Promise<void> {
    await Promise.all([...this.#arrivals.keys()].map((domain) => this.#end(domain, "this host stops")));
  }

  /** Returns the states that this host's copy can be started from, the newest first. */
  async list(domain: string): Promise<HeldPoint[]> {
    const held = await this.#parts.kept.held(domain);
    if (held === undefined) return [];
    return [{ ...held.newest, logs: [] }, ...held.older].map(
      ({ atMs, isFrozen, ownEndUntilMs, isLaterState, logs, ...state }) => ({
        name: nameOfState(state),
        atMs,
        isFrozen: isFrozen === true,
        bytes: logs.reduce((sum, { blocks }) => sum + blocks * BLOCK_SIZE_BYTES, 0),
        ...(ownEndUntilMs !== undefined && { ownEndUntilMs }),
        ...(isLaterState && { isLaterState }),
      }),
    );
  }

  /** Like `list`, and adds `exact`: the point that a migration to this host could use as its base. */
  async held(domain: string): Promise<HeldPoints> {
    const { metadata, self } = this.#parts;
    const arriving = this.#arrivals.has(domain) && (await presentPoint(metadata, { domain, self }));
    const exact = arriving ? namedPoint(arriving) : await exactPoint(this.#parts, domain);
    return { points: await this.list(domain), ...(exact && { exact }) };
  }

  /** Keeps a state of the copy readable while newer points arrive. Throws POINT_UNKNOWN, USAGE. */
  pin(domain: string, wish: PinWish): Promise<PinnedPoint> {
    const { kept, isMoving, hostName } = this.#parts;
    return kept.pin(domain, wish, () => {
      if (!this.#barred.has(domain) && !isMoving(domain)) return;
      const reason = `the domain is moving to or from ${hostName}, so its copy there cannot be read now`;
      throw new NodeError("USAGE", { reason });
    });
  }

  /** Throws POINTS_KEPT if a guest that ran on the copy would destroy points that the operator wants kept. */
  async refuseToLose({ id, name }: { id: string; name: string }): Promise<void> {
    const { kept, hostName: host } = this.#parts;
    const precious = await kept.precious(id);
    const older = precious.filter(({ ownEndUntilMs }) => ownEndUntilMs === undefined).length;
    const later = precious.filter(({ isLaterState }) => isLaterState).length;
    const what = [
      ...(older > 0 ? [older === 1 ? "an older point" : `${older} older points`] : []),
      ...(later > 0 ? ["a later state"] : []),
      ...(older + later < precious.length ? ["its own last state from before the adoption"] : []),
    ].join(" and ");
    if (what !== "") throw new NodeError("POINTS_KEPT", { domain: name, host, what });
  }

  /**
   * Lists the states that `sojourn purge` may delete: this host's last state as owner, and points of an ended protection.
   */
  async leftOver(): Promise<LeftOver[]> {
    const found: LeftOver[] = [];
    for (const { domain } of await this.#parts.metadata.keptPoints.list()) {
      const held = await this.#parts.kept.held(domain);
      if (held !== undefined) found.push(...(await leftOverPoints(this.#parts, held)));
    }
    return found;
  }

  /** Deletes the domain's states that `leftOver` lists. */
  async removeLeftOver(domain: string): Promise<void> {
    await this.#parts.kept.prune(domain, await unscheduled(this.#parts, domain));
  }

  /**
   * Call this when a domain's record has changed. Deletes the undo logs if this host owns the domain now. Never rejects.
   */
  async changed(domain: string): Promise<void> {
    const { kept, log } = this.#parts;
    await kept
      .forget(domain)
      .catch((error: unknown) => log.info("undo logs were not deleted", { domain, error }));
  }

  /** Takes a whole copy back to an older point. Only call this within `fromWhole`. Throws POINT_UNKNOWN, STORAGE_CORRUPT. */
  goBackTo(domain: string, point: string): Promise<WholeState> {
    return this.#parts.kept.goBackTo(domain, point);
  }

  /** Aborts the domain's arriving point, and refuses new ones until `work` has ended. */
  async without<T>(domain: string, work: () => Promise<T>): Promise<T> {
    this.#barred.set(domain, (this.#barred.get(domain) ?? 0) + 1);
    try {
      await this.#end(domain, "the copy is needed here");
      await this.#parts.kept.endPins(domain, "the copy is needed for something else");
      return await work();
    } finally {
      const left = this.#barred.get(domain)! - 1;
      if (left > 0) this.#barred.set(domain, left);
      else this.#barred.delete(domain);
    }
  }

  /** Like `without`, but first brings the copy back to its last whole state, which `work` gets. */
  fromWhole<T>(domain: string, work: (whole: WholeState | undefined) => Promise<T>): Promise<T> {
    return this.without(domain, async () => work(await this.#goBack(domain)));
  }

  /**
   * Rolls the copy back to its last whole state, before a migration of the domain to this host. Returns the point that
   * the copy then equals, if that is certain. Never rejects.
   */
  async settle(domain: string): Promise<Point | undefined> {
    try {
      return await this.fromWhole(domain, () => exactPoint(this.#parts, domain));
    } catch (error) {
      // The copy counts as unknown, and the migration compares it.
      this.#parts.log.warn("a copy could not go back to its last point", { domain, error });
      return undefined;
    }
  }

  /** Rolls the copy back. Callers that come at the same time share one rollback. */
  #goBack(domain: string): Promise<WholeState | undefined> {
    const known = this.#goingBack.get(domain);
    if (known !== undefined) return known;
    const going = this.#parts.kept.goBackToWhole(domain).finally(() => this.#goingBack.delete(domain));
    this.#goingBack.set(domain, going);
    return going;
  }

  async #end(domain: string, reason: string): Promise<void> {
    const arrival = this.#arrivals.get(domain);
    arrival?.channel.abort(new Error(reason));
    await arrival?.ended;
  }

  async #accept(channel: Channel, isFromFile = false): Promise<void> {
    const decoder = pointCodec.decodeSender();
    const messages = senderMessages(channel, decoder);
    const patience = setTimeout(
      () => channel.abort(new Error("the other host sent no message")),
      FIRST_MESSAGE_TIMEOUT_MS,
    );
    const first = await messages.next().finally(() => clearTimeout(patience));
    if (!first.done && first.value.type === "schedules") return this.#told(channel, first.value);
    if (first.done || first.value.type !== "begin") throw new Error("a session about points has to begin");
    const begin = first.value;
    const { domain } = begin;
    // A new session from the same host replaces its earlier one, whose lost connection may not have been noticed yet.
    const earlier = this.#arrivals.get(domain.id);
    if (earlier?.channel.peer === channel.peer && !earlier.isFromFile)
      await this.#end(domain.id, "its host began another point");
    const refusal = this.#refusal(domain.id, begin.version);
    if (refusal !== undefined) return refuse(channel, refusal);
    const ended = Promise.withResolvers<void>();
    this.#arrivals.set(domain.id, { channel, isFromFile, ended: ended.promise });
    const reception = new PointReception(this.#parts, { channel, begin, isFromFile });
    try {
      const accepted = await reception.open().catch((error: unknown) => refuse(channel, error));
      if (accepted === undefined) return;
      decoder.setVbds(domain.vbds.map(({ sizeBytes }) => sizeBytes));
      await say(channel, {
        type: "abilities",
        names: ["kept-points", "holes", ...(HAS_ZSTD ? ["zstd"] : [])],
      });
      if (reception.ownBlocks !== undefined) await say(channel, reception.ownBlocks);
      await say(channel, { type: "accept", version: PROTOCOL_VERSION, ...accepted, memoryTaken: 0 });
      for await (const message of messages) await reception.received(message);
      await channel.close();
    } catch (error) {
      // The other host may close the connection as soon as it has its answer.
      if (!reception.isWhole)
        this.#parts.log.info("a point was cut short", { domain: domain.id, reason: messageOf(error) });
      channel.abort(error instanceof Error ? error : new Error(messageOf(error)));
    } finally {
      await reception
        .close()
        .catch((error: unknown) =>
          this.#parts.log.warn("a copy could not be closed in order", { domain: domain.id, error }),
        );
      this.#arrivals.delete(domain.id);
      ended.resolve();
    }
  }

  /** Stores schedules that have changed between two points. */
  async #told(
    channel: Channel,
    { domain, generation, schedules }: Extract<SourceMessage, { type: "schedules" }>,
  ): Promise<void> {
    const known = await this.#parts.metadata.domains.get(domain);
    if (known?.owner === channel.peer && known.generation === generation)
      await keepTerms(this.#parts, { domain, owner: channel.peer, generation, schedules });
    await channel.close();
  }

  #refusal(domain: string, version: number): NodeError | undefined {
    const { hostName: host, isMoving } = this.#parts;
    if (version !== PROTOCOL_VERSION)
      return new NodeError("PEER_VERSION", { host, ours: version, theirs: PROTOCOL_VERSION });
    const refused = (reason: string): NodeError => new NodeError("PEER_REFUSED", { host, reason });
    if (isMoving(domain)) return refused("a migration of the domain is not over there");
    if (this.#barred.has(domain)) return refused("its copy of the domain is in use");
    if (this.#arrivals.get(domain)?.isFromFile) return refused("its copy of the domain is being imported");
    if (this.#arrivals.has(domain)) return refused("another host sends it the domain");
    if (this.#arrivals.size >= AT_ONCE_MAX) return refused(`${AT_ONCE_MAX} points arrive there already`);
    return undefined;
  }
}

async function refuse(channel: Channel, error: unknown): Promise<undefined> {
  const { code, reason } = refusalOf(error);
  await say(channel, { type: "refuse", code, reason });
  await channel.close();
  return undefined;
}
