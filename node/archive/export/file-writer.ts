/** The CLI side of an export: writes a new file, or resumes an interrupted export. */

import { rm } from "node:fs/promises";
import { isDeepStrictEqual } from "node:util";
import { errnoOf } from "../../../storage/errors.ts";
import { type Reserve, spaceAt } from "../../../storage/files/free-space.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { ExportTarget } from "../../formats/export/file-link.ts";
import {
  type Contents,
  type Ending,
  FOOTER_BYTES,
  FORMAT_VERSIONS,
  layersInFile,
  PIECE_BYTES_MAX,
  PIECES_MAX,
  type Piece,
  type PieceHead,
  SYNC_BYTES,
} from "../../formats/export/format.ts";
import { badFile, toldOfFile } from "./file-errors.ts";
import { PartedFile } from "./parted-file.ts";
import { chained, type PackedPiece, packPiece, Records, type StoredRecord } from "./records.ts";
import { newSeal, PREAMBLE_BYTES } from "./seal.ts";

export type WriterOptions = {
  isEncrypted: boolean;
  /** Asks for the passphrase. `isNew`: the user chooses one for a new file. */
  passphrase(isNew: boolean): Promise<string>;
  partBytesMax?: number | undefined;
  /**
   * Called with the file's size so far, and the bytes left to export. `leftBytes` is absent while the file is checked.
   */
  onProgress?(fileBytes: number, leftBytes?: number): void;
};

const ANEW = "choose another name, or delete this file; it was not changed";
/** An interruption can damage at most this much of the file's end: the records written since the last sync. */
const TORN_BYTES_MAX = SYNC_BYTES + 2 * PIECES_MAX * PIECE_BYTES_MAX;

export class FileWriter implements ExportTarget {
  readonly #path: string;
  readonly #options: WriterOptions;
  readonly #queue = new SerialQueue();
  #passphrase: string | undefined;
  #file: PartedFile | undefined;
  #records: Records | undefined;
  /** Where the next record of an earlier attempt begins; undefined when all were read. */
  #keptUntil: number | undefined;
  #chain = "";
  #waiting: PackedPiece[] = [];
  #unsyncedBytes = 0;
  #reserves: readonly Reserve[] = [];
  #failure: unknown;
  /** How much of the file an earlier attempt has written. */
  keptBytes = 0;

  private constructor(path: string, options: WriterOptions) {
    this.#path = path;
    this.#options = options;
  }

  /** Looks at the file, and asks for the passphrase. Changes nothing yet. Throws COURIER_FILE. */
  static async open(path: string, options: WriterOptions): Promise<FileWriter> {
    const writer = new FileWriter(path, options);
    await writer
      .#run(() => writer.#open())
      .catch(async (error: unknown) => {
        await writer.close();
        throw error;
      });
    return writer;
  }

  get paths(): readonly string[] {
    return this.#file?.paths ?? [];
  }

  get sizeBytes(): number {
    return this.#file?.sizeBytes ?? 0;
  }

  get isEncrypted(): boolean {
    return this.#records?.seal.isEncrypted ?? false;
  }

  async #open(): Promise<void> {
    const { isEncrypted, passphrase } = this.#options;
    const path = this.#path;
    this.#file = await PartedFile.open(path, { isWritable: true }).catch((error: unknown) => {
      if (errnoOf(error) !== "ENOENT") throw error;
      return undefined;
    });
    if (this.#file === undefined || this.#file.sizeBytes === 0) {
      if (isEncrypted) this.#passphrase = await passphrase(true);
      return;
    }
    // The earlier attempt may have ended with a failed sync.
    await this.#file.dropCached();
    const { records, first } = await Records.open(this.#file, {
      passphrase: () => passphrase(false),
      anew: ANEW,
    });
    const end = await records.last();
    if (end !== undefined) {
      const time = new Date(end.ending.atMs).toISOString();
      throw badFile(
        path,
        `the file has a complete export of ${end.contents.domain.name}, as it was at ${time}`,
        ANEW,
      );
    }
    if (isEncrypted && !records.seal.isEncrypted)
      throw badFile(path, "the file is an unfinished export that was begun without a passphrase", ANEW);
    this.#records = records;
    this.#chain = chained("", first.tag);
    this.#keptUntil = first.end;
  }

  begin(contents: Contents, reserves: readonly Reserve[] = []): Promise<void> {
    this.#reserves = reserves;
    return this.#run(async () => {
      if (this.#records === undefined) return this.#create(contents);
      const was = this.#records.contents;
      const { name, id, vbds } = was.domain;
      if (id !== contents.domain.id)
        throw badFile(this.#path, `the file is an export of another VM: ${name}, ${id}`, ANEW);
      if (!isDeepStrictEqual(vbds, contents.domain.vbds))
        throw badFile(
          this.#path,
          `the file is an unfinished export from when ${name} had other disks or disk sizes`,
          ANEW,
        );
      if (!isDeepStrictEqual(layersInFile(was.domain), layersInFile(contents.domain)))
        throw badFile(
          this.#path,
          `the file is an unfinished export from when ${name} had other base images or CDs`,
          ANEW,
        );
      this.#file!.limitParts(this.#options.partBytesMax ?? Infinity);
    });
  }

  async #create(contents: Contents): Promise<void> {
    const version = FORMAT_VERSIONS[layersInFile(contents.domain).length > 0 ? "withLayers" : "plain"];
    const { preamble, seal } = await newSeal(this.#passphrase, version);
    const file = this.#file ?? (await PartedFile.create(this.#path));
    this.#file = file;
    file.limitParts(this.#options.partBytesMax ?? Infinity);
    this.#records = new Records(file, seal, contents);
    const { octets, tag } = this.#records.encode({ type: "begin", contents }, PREAMBLE_BYTES);
    try {
      // Refuse if FILE.part2 exists already: readers would take it for the continuation of the new file.
      const stray = await PartedFile.open(file.nextPath).catch(() => undefined);
      await stray?.close();
      if (stray !== undefined)
        throw Object.assign(new Error("another file has this name"), { code: "EEXIST", path: stray.path });
      await this.#write({ octets: Buffer.concat([preamble, octets]), tag });
      await file.sync();
    } catch (error) {
      // Delete the file: a later attempt could not continue one whose first record is incomplete.
      await rm(this.#path, { force: true });
      throw error;
    }
  }

  kept(): Promise<readonly PieceHead[] | undefined> {
    return this.#run(async () => {
      const offset = this.#keptUntil;
      if (offset === undefined) return undefined;
      const record = await this.#records!.at(offset);
      if (record?.head.type === "blocks" && (await this.#isIntact(record))) {
        this.#chain = chained(this.#chain, record.tag);
        this.#keptUntil = record.end;
        this.#options.onProgress?.(record.end);
        return record.pieces.map(({ head }) => head);
      }
      await this.#file!.truncate(offset);
      this.keptBytes = offset;
      this.#keptUntil = undefined;
      return undefined;
    });
  }

  /** Whether the record's data is undamaged. Reads only records near the file's end: earlier ones were synced. */
  async #isIntact({ pieces, end }: StoredRecord): Promise<boolean> {
    if (end < this.#file!.sizeBytes - TORN_BYTES_MAX) return true;
    for (const piece of pieces) if ((await this.#records!.dataOf(piece)) === undefined) return false;
    return true;
  }

  append(piece: Piece, leftBytes: number): Promise<void> {
    const packing = packPiece(piece);
    // The error is thrown below, when this piece is written.
    packing.catch(() => undefined);
    return this.#run(async () => {
      if (this.#waiting.push(await packing) === PIECES_MAX) await this.#writeWaiting();
      this.#options.onProgress?.(this.sizeBytes, leftBytes);
    });
  }

  async progress(leftBytes: number): Promise<void> {
    this.#options.onProgress?.(this.sizeBytes, leftBytes);
  }

  finish(contents: Contents, ending: Ending): Promise<void> {
    return this.#run(async () => {
      const file = this.#file!;
      await this.#writeWaiting();
      // The end record marks the file as complete, so sync everything else first.
      await file.sync();
      const footer = Buffer.alloc(FOOTER_BYTES);
      footer.writeBigUInt64BE(BigInt(file.sizeBytes));
      const { octets } = this.#records!.encode(
        { type: "end", contents, ending, chain: this.#chain },
        file.sizeBytes,
      );
      await file.append(Buffer.concat([octets, footer]));
      await file.sync();
    });
  }

  async close(): Promise<void> {
    await this.#queue.idle();
    await this.#file?.close();
  }

  async #writeWaiting(): Promise<void> {
    const pieces = this.#waiting.splice(0);
    if (pieces.length > 0) await this.#write(this.#records!.encodeBlocks(pieces, this.sizeBytes));
  }

  async #write({ octets, tag }: { octets: Buffer; tag: Buffer }): Promise<void> {
    this.#refuseReserve(octets.length);
    await this.#file!.append(octets);
    this.#chain = chained(this.#chain, tag);
    this.#unsyncedBytes += octets.length;
    if (this.#unsyncedBytes < SYNC_BYTES) return;
    await this.#file!.sync();
    this.#unsyncedBytes = 0;
  }

  /** Throws if the write would fill a file system that guests use. That happens when the USB disk is not mounted. */
  #refuseReserve(bytes: number): void {
    const { spareBytes, reserveBytes } = spaceAt(this.#path, this.#reserves);
    if (reserveBytes === 0 || bytes <= spareBytes) return;
    const remedy =
      "check that the disk is mounted; move the file there, and run the same command again: it continues";
    throw badFile(this.#path, "it would fill the file system that this host's guests write to", remedy);
  }

  /** Runs one step after the other. After a failure none runs: it would leave a gap in the file. */
  #run<T>(step: () => Promise<T>): Promise<T> {
    return this.#queue.run(async () => {
      try {
        if (this.#failure === undefined) return await step();
      } catch (error) {
        this.#failure = toldOfFile(this.#path, error);
      }
      throw this.#failure;
    });
  }
}
