/** Stores what the last check of each copy on this host has found, and how far an interrupted one has come. */

import { join } from "node:path";
import { z } from "zod";
import type { HostPaths } from "../../config/host-paths.ts";
import { CopyCheck, Finding, NOTES_MAX } from "../../contract/schemas/checks.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";

/** A check's results so far. */
const Tally = z.object({
  readBytes: z.int(),
  comparedBytes: z.int().exactOptional(),
  unknownBytes: z.int(),
  findings: z.array(Finding),
  notes: z.array(z.string()),
  /** Why a part of the check was left out. */
  problem: z.string().exactOptional(),
});
export type Tally = z.infer<typeof Tally>;

const Position = z.object({ disk: z.string(), block: z.int().min(0), tally: Tally });
export type Position = z.infer<typeof Position>;

const Result = z.object({
  domain: z.string(),
  /** A replica and an old copy are the same files, so both are stored as `replica`. */
  kind: CopyCheck.shape.kind,
  label: z.string().optional(),
  /** The result is dropped when this file or folder is gone. */
  path: z.string().optional(),
  firstSeenMs: z.number(),
  last: Tally.extend({ atMs: z.number() }).optional(),
  /** The last attempt, if it failed before finishing. */
  failure: z.object({ atMs: z.number(), reason: z.string() }).optional(),
  position: Position.optional(),
  /** Set until the live disks of a VM that has arrived are checked. `hasRun`: its guest may have read them here. */
  arrival: z.object({ generation: z.int(), hasRun: z.boolean() }).optional(),
  /** The damage that a guest may have read. No later check shows it, so it stays until the operator accepts it. */
  exposed: z.array(Finding).optional(),
});
export type Result = z.infer<typeof Result>;
export type CopyName = Pick<Result, "domain" | "kind" | "label" | "path">;

export function emptyTally(): Tally {
  return { readBytes: 0, unknownBytes: 0, findings: [], notes: [] };
}

export function addNote({ notes }: Tally, note: string): void {
  if (notes.length < NOTES_MAX && !notes.includes(note)) notes.push(note);
}

export function isSameCopy(one: CopyName, other: CopyName): boolean {
  return one.domain === other.domain && one.kind === other.kind && one.label === other.label;
}

type Deps = { paths: HostPaths; log: Log; clock: { wallMs(): number } };

export class CheckResults {
  readonly #deps: Deps;
  readonly #file: JsonFile<readonly Result[]>;

  constructor(deps: Deps) {
    this.#deps = deps;
    this.#file = new JsonFile<readonly Result[]>(join(deps.paths.dataDir, "checks.json"), {
      schema: z.array(Result),
      empty: [],
      onDamage: (error) =>
        deps.log.warn("the results of checks are lost, so all copies are checked anew", { error }),
    });
  }

  all(): readonly Result[] {
    return this.#file.read();
  }

  of(copy: CopyName): Result | undefined {
    return this.all().find((result) => isSameCopy(result, copy));
  }

  /** Changes these fields of the copy's result. */
  update({ domain, kind, label, path }: CopyName, fields: Partial<Result>): Promise<void> {
    const name = { domain, kind, label, path };
    return this.#change((all) => [
      ...all.filter((result) => !isSameCopy(result, name)),
      { firstSeenMs: this.#deps.clock.wallMs(), ...this.of(name), ...name, ...structuredClone(fields) },
    ]);
  }

  async drop(isGone: (result: Result) => boolean): Promise<void> {
    if (this.all().some(isGone)) await this.#change((all) => all.filter((result) => !isGone(result)));
  }

  /** Never rejects: on a full disk the findings are still reported, until the daemon ends. */
  async #change(edit: (all: readonly Result[]) => readonly Result[]): Promise<void> {
    await this.#file
      .change((all) => this.#file.assume(edit(all)))
      .catch((error: unknown) => this.#deps.log.warn("the result of a check could not be stored", { error }));
  }
}
