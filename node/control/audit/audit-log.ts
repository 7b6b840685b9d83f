/**
 * The audit log: who changed what on this host, one line of JSON for each change.
 *
 *     audit/audit.log          the latest changes; lines are only appended
 *     audit/audit-7.log.gz     older changes; these files never change, and the oldest are deleted
 *     audit/unfinished.json    changes that have begun and not ended, so that a restarted daemon can log them
 *
 * A full disk delays no change: lines wait in memory until there is space again.
 */

import { mkdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import type { AskedChange, AuditEntry } from "../../contract/api.ts";
import type { ChangeEnding } from "../../contract/audited-calls.ts";
import { callerKey } from "../../contract/caller-name.ts";
import { escapedJson } from "../../system/escaped-json.ts";
import type { Log } from "../../system/log.ts";
import { Allowance } from "../peers/allowance.ts";
import { AuditFiles } from "./audit-files.ts";

/** How many lines are kept in memory while the disk is full. */
const REFUSED_MAX = 1000;
/**
 * Limits how many changes of one caller are recorded if they were refused or only repeat an earlier one: this many at
 * once, then one a minute. Otherwise a caller could push out all other changes.
 */
const MINOR_CHANGES = { burst: 1000, perSecond: 1 / 60 };

export class AuditLog {
  readonly #folder: string;
  readonly #files: AuditFiles;
  readonly #log: Pick<Log, "warn">;
  readonly #unfinished = new Set<AskedChange>();
  #unfinishedText = "[]";
  #waiting: string[] = [];
  /** Lines that could not be written, for example because the disk is full. The daemon's own log has them, too. */
  #refused: string[] = [];
  /** Settles when each line so far has been written, or writing it has failed. Never rejects. */
  #written: Promise<void> = Promise.resolve();
  #isClosed = false;
  readonly #minor = new Allowance(MINOR_CHANGES);
  /** For each caller: how many changes were left out since the last recorded one. */
  readonly #leftOut = new Map<string, number>();

  constructor({ folder, log }: { folder: string; log: Pick<Log, "warn"> }) {
    this.#folder = folder;
    this.#files = new AuditFiles(folder);
    this.#log = log;
  }

  /** Opens the log. If the daemon died while it made changes, records these changes with an unknown result. */
  async open(): Promise<void> {
    await mkdir(this.#folder, { recursive: true, mode: 0o700 }).catch(() => undefined);
    // A broken audit folder must not keep the daemon from starting. The write below reports it.
    const text = await readFile(this.#unfinishedFile, "utf8").catch(() => "[]");
    this.#unfinishedText = text;
    for (const asked of unfinishedIn(text)) this.add({ ...asked, result: "unknown" });
    await this.#writeSoon();
  }

  /**
   * Writes the lines that still wait in memory. After that, nothing more is written. If a change is still being made,
   * the next start of the daemon records it with an unknown result.
   */
  close(): Promise<void> {
    const written = this.#writeSoon();
    this.#isClosed = true;
    return written;
  }

  /** Notes that a change begins. Call the returned function when it has ended. */
  begin(asked: AskedChange): (ending: ChangeEnding) => void {
    this.#unfinished.add(asked);
    void this.#writeSoon();
    const startMs = performance.now();
    return (ending) => {
      this.#unfinished.delete(asked);
      this.add({ ...asked, ...ending, durationMs: Math.round(performance.now() - startMs) });
    };
  }

  /** Records a change. `isMinor`: it changed nothing, so it may be left out if there are too many of this caller. */
  add(entry: AuditEntry, { isMinor = entry.result === "failed" } = {}): void {
    const caller = callerKey(entry.caller);
    const leftOut = this.#leftOut.get(caller);
    if (isMinor && !this.#minor.take(caller)) {
      if (leftOut === undefined)
        this.#log.warn("too many refused commands: the audit log skips some of them", { caller });
      this.#leftOut.set(caller, (leftOut ?? 0) + 1);
      void this.#writeSoon();
      return;
    }
    this.#leftOut.delete(caller);
    this.#waiting.push(`${escapedJson({ ...entry, ...(leftOut !== undefined && { leftOut }) })}\n`);
    void this.#writeSoon();
  }

  /**
   * Returns the latest changes, the oldest first. `domain` is a VM's name or id; without it, the changes of all VMs
   * count.
   */
  async read({ domain, last }: { domain?: string; last: number }): Promise<AuditEntry[]> {
    await this.#writeSoon();
    const found: AuditEntry[] = [];
    for await (const text of this.#files.newestFirst()) {
      const entries = text.split("\n").flatMap(entryIn);
      const wanted = entries.filter((entry) => domain === undefined || isAbout(entry, domain));
      found.unshift(...wanted.slice(-(last - found.length)));
      if (found.length >= last) break;
    }
    return found;
  }

  /**
   * Calls the callback `look` with each entry of this kind of change, the newest file first, until `look` returns true.
   * The other entries are not parsed, so this is fast enough for the whole log.
   */
  async search(change: string, look: (entry: AuditEntry) => boolean): Promise<void> {
    await this.#writeSoon();
    const sign = `"change":${JSON.stringify(change)}`;
    for await (const text of this.#files.newestFirst()) {
      const lines = text.split("\n").filter((line) => line.includes(sign));
      if (lines.reverse().flatMap(entryIn).some(look)) return;
    }
  }

  get #unfinishedFile(): string {
    return join(this.#folder, "unfinished.json");
  }

  #writeSoon(): Promise<void> {
    if (!this.#isClosed) this.#written = this.#written.then(() => this.#write());
    return this.#written;
  }

  async #write(): Promise<void> {
    const lines = this.#waiting;
    this.#waiting = [];
    const all = [...this.#refused, ...lines];
    try {
      if (all.length > 0) await this.#files.append(all.join(""));
      this.#refused = [];
    } catch (error) {
      const { message: reason } = error as Error;
      this.#refused = all.slice(-REFUSED_MAX);
      if (lines.length > 0)
        this.#log.warn("the audit log cannot be written to; its entries are kept in memory meanwhile", {
          reason,
          lines,
        });
    }
    // Write the list of unfinished changes last. If the daemon dies before that, a change may appear twice in the
    // log, but none is lost.
    const unfinished = escapedJson([...this.#unfinished]);
    if (unfinished === this.#unfinishedText) return;
    await writeFile(this.#unfinishedFile, unfinished, { mode: 0o600 }).then(
      () => (this.#unfinishedText = unfinished),
      () => undefined,
    );
  }
}

function isAbout({ domain, domainId }: AuditEntry, query: string): boolean {
  return domain === query || domainId === query;
}

/** Returns the entry in this line of the audit log. Returns nothing if the line is damaged or is no entry. */
function entryIn(line: string): AuditEntry[] {
  const value = parsed(line) as Partial<AuditEntry> | undefined;
  return typeof value?.at === "string" && value.caller && value.change && value.result
    ? [value as AuditEntry]
    : [];
}

function unfinishedIn(text: string): AskedChange[] {
  const value = parsed(text);
  return Array.isArray(value) ? value : [];
}

function parsed(text: string): unknown {
  return quietly(() => JSON.parse(text) ?? undefined);
}
