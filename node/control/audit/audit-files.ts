/** Stores the audit log: new lines go into one file, and full files are numbered and compressed. */

import { type FileHandle, open, readFile, rename, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { gunzip, gzip } from "node:zlib";
import { namesIn, unlessMissing } from "../../../storage/files/missing.ts";

/**
 * Size in bytes at which a file of the audit log is full. It is small, because the control process parses a whole
 * file at once.
 */
const FILE_SIZE_MAX = 1 << 20;
/** How many full files are kept. Compressed, they take some 10 MiB together, and hold about a million changes. */
const FULL_FILES_MAX = 200;

const NEWLINE = 10;

export class AuditFiles {
  readonly #folder: string;
  readonly #sizeMax: number;
  readonly #filesMax: number;

  constructor(folder: string, { sizeMax = FILE_SIZE_MAX, filesMax = FULL_FILES_MAX } = {}) {
    this.#folder = folder;
    this.#sizeMax = sizeMax;
    this.#filesMax = filesMax;
  }

  /** Appends all of `lines`, or none of them. Opens the file anew each time, so an administrator may move it away. */
  async append(lines: string): Promise<void> {
    const file = await open(this.#currentFile, "a+", 0o600);
    let size: number;
    try {
      ({ size } = await file.stat());
      const start = (await endsInLine(file, size)) ? "" : "\n";
      try {
        await file.appendFile(start + lines);
        await file.datasync();
      } catch (error) {
        await file.truncate(size).catch(() => undefined);
        throw error;
      }
    } finally {
      await file.close();
    }
    // The new lines are on the disk already, so ignore an error when the full file is put aside: the next call tries
    // that again.
    if (size + lines.length >= this.#sizeMax) await this.#putAside().catch(() => undefined);
  }

  async *newestFirst(): AsyncGenerator<string> {
    yield (await readFile(this.#currentFile, "utf8").catch(unlessMissing)) ?? "";
    for (const { names } of (await this.#fullFiles()).reverse()) yield await this.#textOf(names);
  }

  get #currentFile(): string {
    return join(this.#folder, "audit.log");
  }

  async #putAside(): Promise<void> {
    const full = await this.#fullFiles();
    const plain = join(this.#folder, `audit-${(full.at(-1)?.number ?? 0) + 1}.log`);
    await rename(this.#currentFile, plain);
    for (const { names } of full.slice(0, Math.max(0, full.length + 1 - this.#filesMax))) {
      for (const name of names) await rm(join(this.#folder, name), { force: true });
    }
    await writeFile(`${plain}.gz`, await promisify(gzip)(await readFile(plain)), { mode: 0o600 });
    await rm(plain);
  }

  /** The full files, the oldest first. */
  async #fullFiles(): Promise<{ number: number; names: string[] }[]> {
    const byNumber = new Map<number, string[]>();
    for (const name of (await namesIn(this.#folder)).sort()) {
      const number = Number(/^audit-(\d{1,15})\.log(?:\.gz)?$/.exec(name)?.[1] ?? 0);
      if (number > 0) byNumber.set(number, [...(byNumber.get(number) ?? []), name]);
    }
    return [...byNumber].map(([number, names]) => ({ number, names })).sort((a, b) => a.number - b.number);
  }

  /**
   * Reads the first of the names of one log file. A crash may leave both `audit-7.log` and `audit-7.log.gz`. The
   * uncompressed name comes first, because the compressed file may be incomplete.
   */
  async #textOf([name = ""]: readonly string[]): Promise<string> {
    const bytes = await readFile(join(this.#folder, name)).catch(unlessMissing);
    if (bytes === undefined || !name.endsWith(".gz")) return String(bytes ?? "");
    // A damaged file must not hide the older ones.
    return promisify(gunzip)(bytes).then(String, () => "");
  }
}

/** Whether the file ends in a complete line. It does not if the host crashed while a line was written. */
async function endsInLine(file: FileHandle, size: number): Promise<boolean> {
  if (size === 0) return true;
  const { buffer } = await file.read(Buffer.alloc(1), 0, 1, size - 1);
  return buffer[0] === NEWLINE;
}
