/** One `migrate` command of QEMU: its status, from QEMU's events, and the stream that QEMU writes to our socket. */

import { HypervisorError } from "../errors.ts";
import { QmpError } from "../qmp/errors.ts";
import type { QmpClient, QmpEvent } from "../qmp/qmp-client.ts";
import type { MemoryPieces } from "./memory-pieces.ts";
import type { OutgoingStream } from "./outgoing-stream.ts";

export type MigrationStatus =
  | "setup"
  | "active"
  /** QEMU waits for `migrate-continue`; only with the capability `pause-before-switchover`. */
  | "pre-switchover"
  /** The guest is stopped and its disks are flushed; the rest of the memory follows. QEMU 9 skips this status. */
  | "device"
  | "completed"
  | "cancelling"
  | "cancelled"
  | "failed"
  /** The connection to QEMU was lost; QEMU may have ended. */
  | "lost";

const CANCELLABLE = ["active", "pre-switchover", "device", "cancelling"] as const;
const OVER: readonly MigrationStatus[] = ["completed", "cancelled", "failed", "lost"];

/** libvirt before 12.10 can stop passing events on, so a wait without events also asks QEMU at this interval. */
const ASK_EVERY_MS = 3_000;

export type MigrationListener = {
  /** Called when a pass over the memory has ended. */
  onPass(pass: number): void;
  onStatus(status: MigrationStatus): void;
};

/** Says in plain words why an old QEMU refuses a migration. Returns any other error unchanged. */
function refusalOf(error: unknown, { version: { major, minor } }: QmpClient): unknown {
  if (!(error instanceof QmpError) || !error.message.includes("paused due to previous migration"))
    return error;
  const reason = `QEMU ${major}.${minor} cannot begin another migration of a paused VM`;
  const remedy = "let the VM run for a moment (QMP's `cont`), and pause it again";
  return new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy }, { cause: error });
}

export class QemuMigration {
  /** The stream that QEMU writes, in pieces. Rejects if QEMU did not begin to write it. */
  readonly pieces: Promise<MemoryPieces>;
  readonly #client: QmpClient;
  readonly #listener: MigrationListener;
  readonly #stream: OutgoingStream;
  readonly #waiting = new Set<() => void>();
  readonly #stopListening: readonly (() => void)[];
  #status: MigrationStatus = "setup";
  #isFinishing = false;
  #isGivenUp = false;
  #isAsking = false;
  /** The status that QEMU has last answered, if no event has brought it. */
  #missed: MigrationStatus | undefined;

  private constructor(
    client: QmpClient,
    { stream, listener }: { stream: OutgoingStream; listener: MigrationListener },
  ) {
    this.#client = client;
    this.#stream = stream;
    this.pieces = stream.pieces;
    this.#listener = listener;
    this.#stopListening = [
      client.onEvent((event) => this.#event(event)),
      client.onLoss(() => this.#enter("lost")),
    ];
  }

  static async begin(
    client: QmpClient,
    { stream, listener }: { stream: OutgoingStream; listener: MigrationListener },
  ): Promise<QemuMigration> {
    const migration = new QemuMigration(client, { stream, listener });
    try {
      await client.execute("migrate", { uri: stream.uri });
    } catch (error) {
      migration.#enter("failed");
      stream.refused();
      throw refusalOf(error, client);
    }
    return migration;
  }

  get status(): MigrationStatus {
    return this.#status;
  }

  get isOver(): boolean {
    return OVER.includes(this.#status);
  }

  /** Resolves when the migration has one of `statuses`, or is over. Returns its status. */
  async until(...statuses: MigrationStatus[]): Promise<MigrationStatus> {
    while (!statuses.includes(this.#status) && !this.isOver) {
      const changed = new Promise<void>((resolve) => this.#waiting.add(resolve));
      const asking = setInterval(() => void this.#ask(), ASK_EVERY_MS).unref();
      await changed.finally(() => clearInterval(asking));
    }
    return this.#status;
  }

  /**
   * Cancels the migration; a guest that ran before runs on. Resolves when the migration is over, whatever its result.
   *
   * QEMU takes no commands while it writes the last memory, and our reader may never take it all. Closing the stream then
   * ends the migration.
   *
   * Waits for the end of `setup`: QEMU 10.0 reports a migration without a connection as cancelled, but still connects, and
   * crashes if the next migration has begun meanwhile.
   */
  async cancel(): Promise<MigrationStatus> {
    await this.until(...CANCELLABLE);
    this.#isGivenUp = true;
    await this.#unblock();
    if (!this.isOver) {
      await this.#client.execute("migrate_cancel");
      await this.until();
    }
    return this.#status;
  }

  /**
   * Closes the stream of a cancelled migration once QEMU writes the last memory. QEMU may begin that while our
   * `migrate_cancel` is on its way, and would then never read the command.
   */
  async #unblock(): Promise<void> {
    if (this.#isGivenUp && this.#isFinishing) (await this.pieces.catch(() => undefined))?.destroy();
  }

  /** Takes QEMU's answer only when it comes for the second time: at the first, its event may be on its way. */
  async #ask(): Promise<void> {
    if (this.#isAsking) return;
    this.#isAsking = true;
    const before = this.#status;
    // Ignore the error: `onLoss` reports a lost connection.
    const { status } = await this.#client.execute("query-migrate").catch(() => ({ status: before }));
    this.#isAsking = false;
    const missed = this.#status === before && status !== before ? (status as MigrationStatus) : undefined;
    if (missed !== undefined && missed === this.#missed) {
      this.#enter(missed);
      await this.#unblock();
    }
    this.#missed = missed;
  }

  #event({ event, data }: QmpEvent): void {
    if (this.isOver) return;
    // QEMU has stopped the guest. Usually it writes the last memory now and takes no commands, so `cancel` has to
    // close the stream. If the guest was stopped for another reason, closing the stream cancels the migration as
    // well.
    if (event === "STOP") this.#isFinishing = true;
    if (event === "MIGRATION_PASS") this.#listener.onPass(Number(data.pass));
    if (event === "MIGRATION") this.#enter(data.status as MigrationStatus);
    void this.#unblock();
  }

  #enter(status: MigrationStatus): void {
    if (this.isOver) return;
    this.#status = this.#isGivenUp && status === "failed" ? "cancelled" : status;
    // QEMU sends no STOP event for a guest that was stopped before the migration.
    if (status === "device") this.#isFinishing = true;
    if (this.isOver) {
      for (const stop of this.#stopListening ?? []) stop();
      this.#stream.over();
    }
    for (const resolve of this.#waiting) resolve();
    this.#waiting.clear();
    this.#listener.onStatus(this.#status);
  }
}
