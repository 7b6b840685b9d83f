/**
 * The file with the tokens of programs that use the HTTP interface. It has only their names, roles and hashes, so
 * nobody can learn a token from it.
 */

import { readFile } from "node:fs/promises";
import { z } from "zod";
import { Turns } from "../../../storage/turns.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Log } from "../../system/log.ts";
import { replaceFile } from "../../system/replace-file.ts";

const TokenRecord = z.strictObject({
  name: z.string(),
  role: z.enum(["view", "operate"]),
  sha256: z.string().length(64),
  createdAt: z.iso.datetime(),
  lastUsedAt: z.iso.datetime().exactOptional(),
});
export type TokenRecord = z.infer<typeof TokenRecord>;
const Tokens = z.strictObject({ format: z.literal("sojourn-tokens-v1"), tokens: z.array(TokenRecord) });

const TOKENS_MAX = 1000;

export class TokenFile {
  readonly #path: string;
  readonly #log: Pick<Log, "warn">;
  readonly #turns = new Turns();
  #tokens: readonly TokenRecord[];

  private constructor(path: string, tokens: readonly TokenRecord[], log: Pick<Log, "warn">) {
    this.#path = path;
    this.#tokens = tokens;
    this.#log = log;
  }

  /** Reads the file, if there is one. Throws FILE_UNUSABLE. */
  static async load(path: string, log: Pick<Log, "warn">): Promise<TokenFile> {
    try {
      return new TokenFile(path, Tokens.parse(JSON.parse(await readFile(path, "utf8"))).tokens, log);
    } catch (cause) {
      if ((cause as NodeJS.ErrnoException).code === "ENOENT") return new TokenFile(path, [], log);
      const remedy = "move it away, and make new tokens with `sojourn token create`";
      const reason = cause instanceof z.ZodError ? "it holds no tokens of sojourn" : (cause as Error).message;
      throw new NodeError("FILE_UNUSABLE", { path, reason, remedy }, { cause });
    }
  }

  tokens(): readonly TokenRecord[] {
    return this.#tokens;
  }

  /** Adds a token. Throws USAGE if another token has the same name. */
  add(record: TokenRecord): Promise<void> {
    return this.#change((tokens) => {
      if (tokens.some(({ name }) => name === record.name)) {
        throw new NodeError("USAGE", { reason: `there is a token ${record.name} already` });
      }
      if (tokens.length >= TOKENS_MAX)
        throw new NodeError("USAGE", { reason: `there are ${TOKENS_MAX} tokens` });
      return [...tokens, record];
    });
  }

  /** Removes the token with this name. Throws USAGE if there is none. */
  remove(name: string): Promise<void> {
    return this.#change((tokens) => {
      const left = tokens.filter((each) => each.name !== name);
      if (left.length === tokens.length)
        throw new NodeError("USAGE", { reason: `there is no token ${name}` });
      return left;
    });
  }

  /** Stores when the token was last used. If the file cannot be written, only this date is lost. */
  used(name: string, lastUsedAt: string): void {
    const mark = (tokens: readonly TokenRecord[]): TokenRecord[] =>
      tokens.map((token) => (token.name === name ? { ...token, lastUsedAt } : token));
    this.#tokens = mark(this.#tokens);
    this.#change(mark).catch((error: unknown) =>
      this.#log.warn("a token's last use was not written", { error }),
    );
  }

  /** Resolves when all changes have been written. */
  idle(): Promise<void> {
    return this.#turns.idle();
  }

  /** Changes the list of tokens and replaces the file. The new file is safely on the disk when this resolves. */
  #change(edit: (tokens: readonly TokenRecord[]) => readonly TokenRecord[]): Promise<void> {
    return this.#turns.run(async () => {
      const tokens = edit(this.#tokens);
      await replaceFile(this.#path, `${JSON.stringify({ format: "sojourn-tokens-v1", tokens }, null, 2)}\n`);
      this.#tokens = tokens;
    });
  }
}
