/** The CLI side of an import: reads the export file sequentially, and verifies each block that it returns. */

import { toType } from "../../../protocol/command-text.ts";
import { useOf } from "../../../protocol/layers.ts";
import type { ImportSource, Trailer } from "../../formats/export/file-link.ts";
import type { Contents, Ending, PieceHead } from "../../formats/export/format.ts";
import { badFile, toldOfFile } from "./file-errors.ts";
import { LayerHashes } from "./layer-hashes.ts";
import { PartedFile } from "./parted-file.ts";
import { chained, type PlacedPiece, Records, type StoredRecord } from "./records.ts";

export type ReaderOptions = {
  passphrase(): Promise<string>;
  /** Leaves out what is damaged or missing, instead of refusing the file. */
  isSalvage: boolean;
  /** Refuses a file that is not encrypted. Anybody can make such a file, so it may not be the one that was exported. */
  mustBeEncrypted?: boolean;
  /** Reports how much of the file has been read. */
  onProgress?(readBytes: number, fileBytes: number): void;
};

export class FileReader implements ImportSource {
  readonly #records: Records;
  readonly #options: ReaderOptions;
  readonly #end: Awaited<ReturnType<Records["last"]>>;
  /** Where the next record begins; undefined at the end. */
  #offset: number | undefined;
  #pieces: readonly PlacedPiece[] = [];
  #chain: string;
  #isIntact: boolean;

  private constructor(
    { records, first }: { records: Records; first: StoredRecord },
    end: Awaited<ReturnType<Records["last"]>>,
    options: ReaderOptions,
  ) {
    this.#records = records;
    this.#options = options;
    this.#end = end;
    this.#offset = first.end;
    this.#chain = chained("", first.tag);
    this.#isIntact = end !== undefined;
  }

  /** Opens an export file. Throws COURIER_FILE if it is unusable, or truncated and `isSalvage` is not set. */
  static async open(path: string, options: ReaderOptions): Promise<FileReader> {
    let file: PartedFile | undefined;
    try {
      file = await PartedFile.open(path);
      const anew = /\.part\d+$/.test(path)
        ? "name the export's first file, the one without a number at its end"
        : "check the name; or copy the file again, or export the VM again";
      const opened = await Records.open(file, { ...options, anew });
      if (options.mustBeEncrypted && !opened.records.seal.isEncrypted)
        throw badFile(
          path,
          "it is not encrypted; if you encrypted the export, this is a different file",
          "export the VM again; or leave out --encrypted, if you trust this file",
        );
      const end = await opened.records.last();
      if (end !== undefined || options.isSalvage) return new FileReader(opened, end, options);
      const reason = `its end is missing: the export was not finished, a copy of it was cut short, or ${file.nextPath} is missing`;
      const finish = toType`sojourn export ${opened.records.contents.domain.name} ${path}`;
      throw badFile(
        path,
        reason,
        `copy all its parts here (${finish} finishes an export); or ${salvageOf(path)}`,
      );
    } catch (error) {
      await file?.close();
      throw toldOfFile(path, error);
    }
  }

  get file(): Pick<PartedFile, "paths" | "sizeBytes"> {
    return this.#records.file;
  }

  get isEncrypted(): boolean {
    return this.#records.seal.isEncrypted;
  }

  async describe(): Promise<{ contents: Contents; ending: Ending | undefined }> {
    return { contents: this.#end?.contents ?? this.#records.contents, ending: this.#end?.ending };
  }

  next(): Promise<readonly PieceHead[] | Trailer> {
    return this.#told(async () => {
      while (this.#offset !== undefined) {
        const offset = this.#offset;
        const record = await this.#records.at(offset);
        if (record?.head.type === "blocks") return this.#take(record);
        this.#offset = undefined;
        if (record?.head.type === "end" && record.head.chain === this.#chain) break;
        if (record !== undefined) this.#damaged("its parts are from different exports");
        else {
          this.#damaged(`the file is damaged at ${this.#records.file.placeOf(offset)}`);
          this.#offset = await this.#records.after(offset);
        }
      }
      return { isIntact: this.#isIntact };
    });
  }

  #take({ pieces, tag, end }: StoredRecord): PieceHead[] {
    this.#chain = chained(this.#chain, tag);
    this.#offset = end;
    this.#pieces = pieces;
    this.#options.onProgress?.(end, this.file.sizeBytes);
    return pieces.map(({ head }) => head);
  }

  data(index: number): Promise<Uint8Array | undefined> {
    return this.#told(async () => {
      const piece = this.#pieces[index]!;
      const data = await this.#records.dataOf(piece);
      if (data === undefined)
        this.#damaged(`the file is damaged within 1 MiB after ${this.#records.file.placeOf(piece.at)}`);
      return data;
    });
  }

  /** Reads and checks all blocks and layers. Throws COURIER_FILE. */
  async check(): Promise<void> {
    const { contents } = await this.describe();
    const hashes = new LayerHashes(contents);
    for (let pieces = await this.next(); !("isIntact" in pieces); pieces = await this.next())
      for (const [index, piece] of pieces.entries())
        hashes.add(piece, (await this.data(index)) ?? new Uint8Array());
    const layer = hashes.damaged();
    if (layer === undefined) return;
    throw badFile(
      this.#records.file.path,
      `${useOf(layer)} was damaged on ${contents.sourceName} when it was exported`,
      `${toType`sojourn check ${contents.domain.name}`} mends it there; then export the VM to a new file`,
    );
  }

  close(): Promise<void> {
    return this.#records.file.close();
  }

  #damaged(reason: string): void {
    this.#isIntact = false;
    const { path } = this.#records.file;
    if (!this.#options.isSalvage)
      throw badFile(path, reason, `copy the file again, or export the VM again; or ${salvageOf(path)}`);
  }

  #told<T>(step: () => Promise<T>): Promise<T> {
    return step().catch((error: unknown) => Promise.reject(toldOfFile(this.#records.file.path, error)));
  }
}

function salvageOf(path: string): string {
  return `${toType`sojourn import ${path} --salvage`} takes what can be read, and the rest comes over the network`;
}
