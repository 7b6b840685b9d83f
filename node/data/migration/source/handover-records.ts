/**
 * Writes the journal records of an outgoing migration. The handover is recorded in a single commit, so that a crash
 * cannot separate its parts: the journal record, the VM's new owner, the log of the blocks that each generation wrote,
 * and a signed certificate. The certificates of all handovers form the VM's signed ownership history (`custody`), which
 * proves which host had the VM when.
 */

import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { SourceContext, SourceRecord } from "../../../../protocol/source.ts";
import type { RecordCommit } from "../../../../storage/metadata/migration-journal.ts";
import type { CustodyRecord, DomainRecord } from "../../../../storage/metadata/records.ts";
import { certify } from "../../../transport/certificates.ts";
import { Records } from "../records.ts";
import type { OutgoingDeps } from "./outgoing-deps.ts";
import { sourceCommit } from "./source-commits.ts";

export class HandoverRecords {
  readonly #deps: OutgoingDeps;
  readonly #domain: DomainRecord;
  readonly #context: SourceContext;
  readonly #records: Records<SourceRecord>;
  /**
   * The blocks that the VM wrote in its present generation (its time on this host), which ends now. Undefined until the
   * VM is frozen.
   */
  #written: readonly BlockBitmap[] | undefined;
  /** The certificate of the VM's last handover, read before the freeze. The next certificate refers to it. */
  #lastCertificate: CustodyRecord | undefined;
  /** The certificate of the present handover; undefined until it is made. */
  #nextCertificate: CustodyRecord | undefined;

  constructor(deps: OutgoingDeps, domain: DomainRecord, context: SourceContext) {
    this.#deps = deps;
    this.#domain = domain;
    this.#context = context;
    this.#records = new Records(deps, (record) => this.#commitOf(record));
  }

  get written(): readonly BlockBitmap[] | undefined {
    return this.#written;
  }

  /** Reads the certificate of the VM's last handover, because the next certificate refers to it. */
  async open(): Promise<void> {
    this.#lastCertificate = (await this.#deps.metadata.custody.list(this.#domain.id)).at(-1);
  }

  /**
   * Writes a journal record. Resolves when it is durable, together with all changes that a crash must not separate
   * from it.
   */
  persist(record: SourceRecord): Promise<void> {
    return this.#records.persist(record);
  }

  /**
   * Builds the handover's record without writing it. V8 has then compiled the code when a frozen guest waits for it.
   */
  rehearse(): Promise<void> {
    return this.#records.rehearse(this.#handover());
  }

  /** Builds the handover's record in advance, so that the next `persist` only has to write it. */
  prepare(): void {
    this.#records.expect(this.#handover());
  }

  /**
   * Call this when the VM can no longer write to its disks. `written`: the blocks that the VM wrote since it came to
   * this host.
   */
  fenced(written: readonly BlockBitmap[]): void {
    this.#written = written;
    this.#nextCertificate = undefined;
    this.#records.forget();
  }

  async #commitOf(record: SourceRecord): Promise<RecordCommit> {
    const { metadata, self, clock } = this.#deps;
    const domain = (await metadata.domains.get(this.#domain.id)) ?? this.#domain;
    const facts = { self, nowMs: clock.wallMs(), domain, context: this.#context, written: this.#written };
    return { ...sourceCommit(record, facts), ...this.#custody(record) };
  }

  #handover(): SourceRecord {
    const { migration, destination, generation } = this.#context;
    return { phase: "handed-over", migration, destination, generation };
  }

  /**
   * Returns the certificate of this handover, by which this host proves to whom it gave the VM. Undefined if this
   * process did not freeze the VM, or if the certificate is stored already.
   */
  #certificate(): CustodyRecord | undefined {
    const { self, clock, sign } = this.#deps;
    const { generation, destination, domain } = this.#context;
    const before = this.#lastCertificate;
    const written = this.#written;
    if (written === undefined || (before !== undefined && before.certificate.generation > generation)) {
      return undefined;
    }
    if (this.#nextCertificate !== undefined) return this.#nextCertificate;
    const facts = { kind: "handover", domain: domain.id, generation: generation + 1, word: "" } as const;
    const ends = { from: self, to: destination, timeMs: Math.round(clock.wallMs()) };
    this.#nextCertificate = certify({ ...facts, ...ends, before, written }, { self, sign });
    return this.#nextCertificate;
  }

  /** The certificate is written together with the `handed-over` record. After a restart it is already stored. */
  #custody({ phase }: SourceRecord): { custody?: readonly CustodyRecord[] } {
    const certificate = phase === "handed-over" ? this.#certificate() : undefined;
    return certificate === undefined ? {} : { custody: [certificate] };
  }
}
