/**
 * Writes a migration's journal records. The record of the handover is prepared in advance, so that a frozen guest waits
 * only for the write itself.
 */

import { isDeepStrictEqual } from "node:util";
import { isDiskFull } from "../../../storage/errors.ts";
import type { JournalEntry } from "../../../storage/metadata/journal-records.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { RecordCommit } from "../../../storage/metadata/migration-journal.ts";

/** The journal refused the record because its disk is full or fails. The message is for users on both hosts. */
export class RecordRefused extends Error {
  override readonly name = "RecordRefused";
  readonly code: string;
  readonly phase: JournalEntry["record"]["phase"];

  constructor(hostName: string, phase: JournalEntry["record"]["phase"], cause: Error) {
    super(`${hostName} cannot record where the VM is: ${cause.message}`, { cause });
    this.code = isDiskFull(cause) ? "METADATA_FULL" : "METADATA_UNAVAILABLE";
    this.phase = phase;
  }
}

/** True if the refused record is the handover's: the VM still belongs to the source, which may keep running it. */
export function isHandoverRefused(error: unknown): boolean {
  return error instanceof RecordRefused && error.phase === "handed-over";
}

/** Phases whose record may be in the journal already: after a lost link the next session writes it again. */
const REPEATED: readonly string[] = ["handed-over", "completed", "owner", "synchronised"];

export class Records<Record extends JournalEntry["record"]> {
  readonly #hostName: string;
  readonly #journal: Metadata["journal"];
  readonly #commitOf: (record: Record) => Promise<RecordCommit>;
  #expected: { record: Record; isReady: Promise<boolean> } | undefined;

  /** `commitOf` returns all metadata changes that belong to a record. */
  constructor(
    { hostName, metadata }: { hostName: string; metadata: { journal: Metadata["journal"] } },
    commitOf: (record: Record) => Promise<RecordCommit>,
  ) {
    this.#hostName = hostName;
    this.#journal = metadata.journal;
    this.#commitOf = commitOf;
  }

  /**
   * Does everything that `persist` does except the write. V8 has then compiled the code when a frozen guest waits for
   * it.
   */
  async rehearse(record: Record): Promise<void> {
    await this.#journal.rehearse(await this.#commitOf(record));
  }

  /** Prepares `record` as the next one to write. Call `forget` when the data it was made from changes. */
  expect(record: Record): void {
    const build = async (): Promise<void> => this.#journal.buildAhead(await this.#commitOf(record));
    // Ignore the error here: it will occur again in `persist`, which reports it.
    const isReady = build().then(
      () => true,
      () => false,
    );
    this.#expected = { record, isReady };
  }

  forget(): void {
    this.#expected = undefined;
  }

  /**
   * Resolves when the record is durable. Throws `RecordRefused` only if the journal says that it did not store the
   * record.
   */
  async persist(record: Record): Promise<void> {
    try {
      await this.#write(record);
    } catch (error) {
      if (!isRefusal(error)) throw error;
      const stored = await this.#journal.get(record.migration);
      if (REPEATED.includes(record.phase) && isDeepStrictEqual(stored?.record, record)) return;
      throw new RecordRefused(this.#hostName, record.phase, error);
    }
  }

  async #write(record: Record): Promise<void> {
    const expected = this.#expected;
    this.#expected = undefined;
    if (isDeepStrictEqual(expected?.record, record) && (await expected?.isReady))
      return this.#journal.commitBuilt(record.migration);
    await this.#journal.commit(await this.#commitOf(record));
  }
}

/**
 * True if the record was refused because the disk failed, not because the record was wrong. Compares codes, because
 * the error comes from the control process and has lost its class.
 */
function isRefusal(error: unknown): error is Error {
  const { code } = error as { code?: unknown };
  return code === "METADATA_FULL" || code === "METADATA_UNAVAILABLE";
}
