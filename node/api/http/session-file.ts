/** Keeps the browsers' sessions through a restart of the daemon. It has only the hashes of their tokens. */

import { rm } from "node:fs/promises";
import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { Role } from "../../contract/schemas/access.ts";
import { Caller } from "../../contract/schemas/audit.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";

const FORMAT = "sojourn-sessions-v1";

/** The times are milliseconds since 1970. */
const StoredSession = z.object({
  tokenHash: z.string().length(64),
  id: z.string(),
  visitor: z.object({ caller: Caller, role: Role }),
  from: z.string(),
  beganAtMs: z.number(),
  usedAtMs: z.number(),
});
export type StoredSession = z.infer<typeof StoredSession>;
const Stored = z.object({ format: z.literal(FORMAT), sessions: z.array(StoredSession) });

export class SessionFile {
  readonly #path: string;
  readonly #file: JsonFile<z.infer<typeof Stored>>;
  readonly #log: Pick<Log, "warn">;
  #saved: Promise<void> = Promise.resolve();
  #isQueued = false;

  constructor(path: string, log: Pick<Log, "warn">) {
    this.#path = path;
    this.#log = log;
    this.#file = new JsonFile(path, {
      schema: Stored,
      empty: { format: FORMAT, sessions: [] },
      onDamage: (error) =>
        log.warn("the list of sessions cannot be read, so browsers must sign in again", {
          path,
          reason: messageOf(error),
        }),
    });
  }

  read(): readonly StoredSession[] {
    return this.#file.read().sessions;
  }

  /** If the file cannot be written, it is deleted: a session that has ended must not come back. */
  save(sessions: () => StoredSession[]): void {
    if (this.#isQueued) return;
    this.#isQueued = true;
    this.#saved = this.#saved
      .then(() => {
        this.#isQueued = false;
        return this.#file.change(() => ({ format: FORMAT, sessions: sessions() }));
      })
      .catch(() => rm(this.#path, { force: true }))
      .catch((error: unknown) => this.#log.warn("the list of sessions could not be saved", { error }));
  }

  /** Resolves when all changes have been written. */
  idle(): Promise<void> {
    return this.#saved;
  }
}
