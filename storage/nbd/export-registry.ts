/**
 * A host's exports by name, shared by its NBD servers.
 *
 * An export lives from `add` to `remove`. A connection is bound to the entry that it negotiated, not to the name: if
 * another export is added under an old name, old connections cannot reach it.
 *
 *   serving ──suspend──▶ suspended ──resume──▶ serving
 *      └──────remove──────▶ removed ◀──remove──────┘      what is in flight completes in every state
 *
 * A reserved export is suspended until it is added. Clients can connect to it before that, which saves time later.
 */
import { assert } from "../../protocol/errors.ts";
import type { BlockStore } from "../blocks/block-store.ts";
import { StorageError } from "../errors.ts";
import { NBD_FLAG } from "./constants.ts";
import { NbdError } from "./errors.ts";
import { BASE_ALLOCATION, type MetadataContext } from "./metadata-contexts.ts";

export type NbdExport = {
  /** The name by which clients request the export. Contains a random token if not every client may read the data. */
  name: string;
  store: BlockStore;
  readOnly: boolean;
  description: string;
  /** Whether a flush on one connection also covers the writes completed on others. True for all our stores. */
  canMultiConn: boolean;
  /** Returns further metadata contexts besides `base:allocation`. Called at each negotiation. */
  contexts?: () => readonly MetadataContext[];
  /** Whether NBD_OPT_LIST shows the name. An unlisted export can only be reached by its exact name. */
  listed: boolean;
  /** Whether `writeZeroes` is never slower than writing. Only then are requests with the flag FAST_ZERO accepted. */
  canFastZero?: boolean;
  /** Called when a client has disconnected. */
  onDisconnect?: () => void;
};

/** A connection that uses an export, as the registry sees it. */
export interface ExportUser {
  /**
   * Called when the export was suspended, resumed or removed. The connection then looks again at its waiting
   * requests.
   */
  exportChanged(): void;
  /**
   * Called when the export was removed and no request is in flight. The connection then sends the remaining answers
   * and closes.
   */
  exportGone(): void;
}

export class ExportEntry {
  readonly users = new Set<ExportUser>();
  phase: "serving" | "suspended" | "removed" = "serving";
  #export: NbdExport;
  #isReserved = false;
  #inFlight = 0;
  #idleWaiters: (() => void)[] = [];

  constructor(nbdExport: NbdExport) {
    this.#export = nbdExport;
  }

  /** The store's current size. A connection keeps the size that it was told at its negotiation. */
  get sizeBytes(): number {
    return this.#export.store.sizeBytes;
  }

  static reserved(coming: NbdExport): ExportEntry {
    const entry = new ExportEntry(coming);
    entry.#isReserved = true;
    entry.phase = "suspended";
    return entry;
  }

  get export(): NbdExport {
    return this.#export;
  }

  get isReserved(): boolean {
    return this.#isReserved;
  }

  /** Adds the export for which this entry was reserved. */
  fill(nbdExport: NbdExport): void {
    assert(this.#isReserved && nbdExport.store.sizeBytes === this.sizeBytes, "another export was reserved");
    this.#export = nbdExport;
    this.#isReserved = false;
  }

  /** How many operations the store has not completed. An operation that completes at once is never counted. */
  get inFlight(): number {
    return this.#inFlight;
  }

  begin(): void {
    this.#inFlight++;
  }

  end(): void {
    if (--this.#inFlight > 0) return;
    const waiters = this.#idleWaiters;
    this.#idleWaiters = [];
    for (const resolve of waiters) resolve();
  }

  idle(): Promise<void> {
    if (this.#inFlight === 0) return Promise.resolve();
    return new Promise((resolve) => this.#idleWaiters.push(resolve));
  }

  transmissionFlags({ structuredReplies }: { structuredReplies: boolean }): number {
    const { readOnly, canMultiConn } = this.export;
    let flags = NBD_FLAG.HAS_FLAGS | NBD_FLAG.SEND_FLUSH | NBD_FLAG.SEND_FUA | NBD_FLAG.SEND_CACHE;
    if (readOnly) flags |= NBD_FLAG.READ_ONLY;
    else flags |= NBD_FLAG.SEND_TRIM | NBD_FLAG.SEND_WRITE_ZEROES | NBD_FLAG.SEND_FAST_ZERO;
    if (structuredReplies) flags |= NBD_FLAG.SEND_DF;
    if (canMultiConn) flags |= NBD_FLAG.CAN_MULTI_CONN;
    return flags;
  }

  /**
   * Returns the metadata contexts of the export. `base:allocation` has no extents here, because the connection asks
   * the store for them.
   */
  contextNames(): MetadataContext[] {
    const base: MetadataContext = { name: BASE_ALLOCATION, extentsOf: () => [] };
    return [base, ...(this.export.contexts?.() ?? [])];
  }
}

export class ExportRegistry {
  readonly #entries = new Map<string, ExportEntry>();
  readonly #removals = new Map<string, Promise<void>>();
  readonly #defaultName: string | undefined;

  /** `defaultName`: the export that clients get if they give an empty name. Without it, they get none. */
  constructor({ defaultName }: { defaultName?: string } = {}) {
    this.#defaultName = defaultName;
  }

  add(nbdExport: NbdExport): void {
    const { name } = nbdExport;
    const known = this.#entries.get(name);
    if (known?.isReserved) {
      known.fill(nbdExport);
      this.resume(name);
      return;
    }
    if (known !== undefined) throw new NbdError({ code: "NBD_EXPORT_EXISTS", name });
    this.#entries.set(name, new ExportEntry(nbdExport));
  }

  /**
   * Reserves a name for an export that will be added later. Clients can connect to it already, but get no answers
   * until then. Does nothing if the name exists.
   */
  reserve({ sizeBytes, ...coming }: Omit<NbdExport, "store"> & { sizeBytes: number }): void {
    if (this.#entries.has(coming.name)) return;
    const store = new ComingStore(sizeBytes);
    this.#entries.set(coming.name, ExportEntry.reserved({ ...coming, store }));
  }

  /** Removes a reservation whose export will not be added. Does nothing if it was added. */
  async unreserve(name: string): Promise<void> {
    if (this.#entries.get(name)?.isReserved) await this.remove(name);
  }

  /**
   * Removes an export: refuses new requests with ESHUTDOWN, lets those in flight complete, then closes the
   * connections. When this resolves, no connection can reach the store any more. The store stays open for its owner.
   */
  async remove(name: string): Promise<void> {
    const entry = this.#entries.get(name);
    // A second call waits for the same removal.
    if (entry === undefined) return this.#removals.get(name);
    this.#entries.delete(name);
    const removal = drain(entry);
    this.#removals.set(name, removal);
    await removal;
    if (this.#removals.get(name) === removal) this.#removals.delete(name);
  }

  /**
   * Holds new requests to an export without answering them, so that the guest waits. Resolves when no request is in
   * flight.
   */
  async suspend(name: string): Promise<void> {
    const entry = this.#entries.get(name);
    if (entry === undefined) return;
    if (entry.phase === "serving") entry.phase = "suspended";
    await entry.idle();
  }

  resume(name: string): void {
    const entry = this.#entries.get(name);
    if (entry?.phase !== "suspended" || entry.isReserved) return;
    entry.phase = "serving";
    for (const user of [...entry.users]) user.exportChanged();
  }

  has(name: string): boolean {
    return this.#entries.has(name);
  }

  /** Returns the export that a client gets if it gives this name. */
  find(name: string): ExportEntry | undefined {
    const wanted = name === "" && !this.#entries.has("") ? this.#defaultName : name;
    return wanted === undefined ? undefined : this.#entries.get(wanted);
  }

  listed(): readonly NbdExport[] {
    return [...this.#entries.values()].map((entry) => entry.export).filter((candidate) => candidate.listed);
  }

  names(): readonly string[] {
    return [...this.#entries.keys()];
  }
}

async function drain(entry: ExportEntry): Promise<void> {
  entry.phase = "removed";
  for (const user of [...entry.users]) user.exportChanged();
  await entry.idle();
  for (const user of [...entry.users]) user.exportGone();
}

/** Stands in for the store of a reserved export. No request reaches it, because the export is suspended. */
class ComingStore implements BlockStore {
  readonly sizeBytes: number;
  readonly read = this.#refuse;
  readonly write = this.#refuse;
  readonly writeZeroes = this.#refuse;
  readonly trim = this.#refuse;
  readonly flush = this.#refuse;
  readonly extents = this.#refuse;

  constructor(sizeBytes: number) {
    this.sizeBytes = sizeBytes;
  }

  async close(): Promise<void> {}

  #refuse(): never {
    throw new StorageError({ code: "STORAGE_CLOSED", operation: "before the export is there" });
  }
}
