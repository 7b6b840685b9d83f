/**
 * Keeps the source's connection to the destination. The source dials whenever the migration needs its destination,
 * waits longer after each failure, and drops a connection whose peer has not answered a ping for `stallTimeoutMs`. A
 * lost connection pauses a migration and does not end it (architecture.md rule 9).
 */

import { backOffMs } from "../../../../protocol/back-off.ts";
import { messageOf, toError } from "../../../../protocol/errors.ts";
import { MIGRATION_PROTOCOL } from "../../../../protocol/limits.ts";
import type { Ability, DestinationMessage } from "../../../../protocol/messages.ts";
import { hasEnded, isBeforeHandover, type SourceState } from "../../../../protocol/source.ts";
import { wordsOf } from "../../../errors/peer-words.ts";
import type { Connection, Pace } from "../../../transport/network.ts";
import { codec } from "../../transfer/codec.ts";
import { BulkConnection } from "../../transfer/connection.ts";
import { wait } from "../../transfer/stall-watch.ts";
import { Session } from "../session.ts";
import { ConnectionRenewal } from "./connection-renewal.ts";
import { FirstContact, type Refusal } from "./refusal.ts";
import type { SourceRun } from "./source-deps.ts";

export type LinkHooks = {
  /** Awaited before the session's next message is read. */
  received(session: Session<DestinationMessage>, message: DestinationMessage): Promise<void>;
  /** Called when a session has ended. The next connection is made when the returned promise resolves. */
  lost(): Promise<void>;
};

export class DestinationLink {
  readonly #run: SourceRun;
  readonly #hooks: LinkHooks;
  readonly #firstContact: FirstContact;
  readonly #renewal: ConnectionRenewal;
  #session: Session<DestinationMessage> | undefined;
  #connection: Connection | undefined;
  #abilities: readonly string[] = [];
  #aheadMax = 1;
  #keeping: Promise<void> = Promise.resolve();

  constructor(run: SourceRun, hooks: LinkHooks) {
    this.#run = run;
    this.#hooks = hooks;
    this.#firstContact = new FirstContact(run.deps.clock, run.options.stallTimeoutMs);
    this.#renewal = new ConnectionRenewal(run.options.connectionBytesMax, (reason) =>
      this.end(new Error(reason)),
    );
  }

  /** The present session with the destination; undefined while there is no connection. */
  get session(): Session<DestinationMessage> | undefined {
    return this.#session;
  }

  /** How fast data reaches the destination; undefined if that is not known. */
  get pace(): Pace | undefined {
    return this.#run.packer.paceOf(this.#connection?.pace());
  }

  /** Whether the link was last found to be so fast that several frames are prepared at once. */
  get isFast(): boolean {
    return this.#aheadMax > 1;
  }

  /** The connection of the present session. */
  get connection(): Connection | undefined {
    return this.#connection;
  }

  get refusal(): Refusal | undefined {
    return this.#firstContact.refusal;
  }

  /** Connects to the destination, and connects again after each loss, until the migration has ended. */
  keep(): void {
    this.#keeping = this.#keep();
  }

  /** Ends the present session. Unless the migration has ended, a new connection follows. */
  end(error: Error): void {
    this.#session?.end(error);
  }

  /** Resolves when the connection is closed. `SourceRun.stopping` must be aborted before. */
  async stop(): Promise<void> {
    this.end(new Error("the daemon is stopping"));
    await this.#keeping;
  }

  /** Call this with each connection to the destination, so that its bytes are counted. */
  opened(kind: "disk" | "memory", connection: Connection): void {
    this.#run.meter.connected(kind, connection);
    this.#renewal.opened(connection);
  }

  /** Call this after each step of the migration's state machine. */
  observe(state: SourceState): void {
    this.#renewal.observe(state);
  }

  /** Whether the destination has announced this ability in the present session. */
  has(ability: Ability): boolean {
    return this.#abilities.includes(ability);
  }

  #peerHas(abilities: readonly string[]): void {
    this.#abilities = abilities;
    this.#run.packer.peerHas(abilities);
    this.#run.offers.forget();
  }

  async #keep(): Promise<void> {
    const { options, machine, stopping } = this.#run;
    const { min, max } = options.reconnectDelayMs;
    let delayMs = min;
    while (!stopping.aborted && !hasEnded(machine.state)) {
      const lived = await this.#oneSession();
      delayMs = lived ? min : backOffMs(1, { firstMs: delayMs, maxMs: max });
      if (stopping.aborted || hasEnded(machine.state)) return;
      await wait(delayMs, stopping);
      // Effects that were queued for the lost session must not be sent in the next one.
      await machine.idle();
    }
  }

  /**
   * Connects to the destination, and exchanges messages with it until the link is lost. Returns false if the
   * destination has sent none.
   */
  async #oneSession(): Promise<boolean> {
    const { context, machine, options, packer, deps, stopping } = this.#run;
    const { log, network } = deps;
    let bulk: BulkConnection | undefined;
    let hasAnswered = false;
    try {
      bulk = await BulkConnection.dial({ network, link: options }, await options.address(), stopping);
      const { connection } = bulk;
      const channel = await connection.openEarly(MIGRATION_PROTOCOL, stopping);
      this.opened("disk", connection);
      const lost = Promise.withResolvers<void>();
      const session: Session<DestinationMessage> = new Session(
        channel,
        {
          received: (told) => {
            hasAnswered = true;
            const message = "reason" in told ? { ...told, reason: wordsOf(deps.toName, told.reason) } : told;
            if (message.type === "abilities") return this.#peerHas(message.names);
            if (message.type === "stored-batch") return this.#storedAll(session, message.tickets);
            if (message.type === "refuse") this.#firstContact.refused(message);
            return this.#hooks.received(session, message);
          },
          lost: (error) => {
            log.info("link lost", { migration: context.migration, reason: error.message });
            this.#notUnderstood(error);
            lost.resolve();
          },
        },
        {
          decoder: codec.decodeDestination(),
          vbdSizesBytes: context.domain.vbds.map(({ sizeBytes }) => sizeBytes),
          limiter: this.#run.limiter,
          aheadMax: () => (this.#aheadMax = packer.framesAhead(connection)),
          pack: (frame, options) => packer.pack(frame, connection, options),
        },
      );
      this.#session = session;
      this.#connection = connection;
      this.#firstContact.linked();
      machine.post({ type: "connected" });
      bulk.onStall = (error) => session.end(error);
      await Promise.race([session.read(), lost.promise]);
      await bulk.release();
      return hasAnswered;
    } catch (error) {
      log.debug("no link", { migration: context.migration, reason: messageOf(error) });
      this.#notUnderstood(error);
      return false;
    } finally {
      if (this.#session !== undefined) {
        this.#session = undefined;
        this.#connection = undefined;
        this.#peerHas([]);
        machine.post({ type: "peer-lost" });
      }
      await this.#hooks.lost();
      await bulk?.close();
    }
  }

  async #storedAll(session: Session<DestinationMessage>, tickets: readonly number[]): Promise<void> {
    for (const ticket of tickets) await this.#hooks.received(session, { type: "stored", ticket });
  }

  /** Ends the migration if reconnecting cannot help. After the handover nothing may end it. */
  #notUnderstood(error: unknown): void {
    const { machine } = this.#run;
    if (!isBeforeHandover(machine.state)) return;
    const reason = this.#firstContact.hopelessReason(toError(error));
    if (reason !== undefined) machine.post({ type: "failed", reason });
  }
}
