/** A small JSON file that is checked when it is read, and replaced as a whole when it changes. */

import { readFileSync } from "node:fs";
import { isDeepStrictEqual } from "node:util";
import type { z } from "zod";
import { errnoOf } from "../../storage/errors.ts";
import { SerialQueue } from "../../storage/queues.ts";
import { replaceFile } from "./replace-file.ts";

export type JsonFileOptions<Value> = {
  schema: z.ZodType<Value>;
  /** The value of a file that does not exist. */
  empty: NoInfer<Value>;
  /** Called if the file cannot be read or is damaged. It then counts as empty. Without this, the error is thrown. */
  onDamage?(error: unknown): void;
  /** Another process may change the file, so it is read at each use. By default it is read once. */
  isShared?: boolean;
};

export class JsonFile<Value> {
  readonly #path: string;
  readonly #options: JsonFileOptions<Value>;
  readonly #queue = new SerialQueue();
  #stored: Value | undefined;
  #assumed: Value | undefined;

  constructor(path: string, options: JsonFileOptions<Value>) {
    this.#path = path;
    this.#options = options;
  }

  read(): Readonly<Value> {
    if (this.#stored === undefined || this.#options.isShared) this.#stored = this.#load();
    return this.#assumed ?? this.#stored;
  }

  /**
   * Stores what `edit` returns, after all earlier changes. `edit` must not change its argument. The new value is
   * durable before `read` returns it. An unchanged value is not written.
   */
  change(edit: (value: Readonly<Value>) => Value | Promise<Value>): Promise<void> {
    return this.#queue.run(async () => {
      const next = await edit(this.read());
      if (!isDeepStrictEqual(next, this.#stored))
        await replaceFile(this.#path, `${JSON.stringify(next, null, 2)}\n`);
      this.#stored = next;
      this.#assumed = undefined;
    });
  }

  /** Sets the value in memory only, until the next stored change. Use it if a change must apply on a full disk. */
  assume(value: Value): Value {
    this.#assumed = value;
    return value;
  }

  /** Resolves when all changes so far have ended. */
  idle(): Promise<void> {
    return this.#queue.idle();
  }

  #load(): Value {
    const { schema, empty, onDamage } = this.#options;
    try {
      return schema.parse(JSON.parse(readFileSync(this.#path, "utf8")));
    } catch (error) {
      if (errnoOf(error) === "ENOENT") return empty;
      if (onDamage === undefined) throw error;
      onDamage(error);
      return empty;
    }
  }
}
