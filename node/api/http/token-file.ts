/**
 * The file with the tokens of programs that use the HTTP interface. It has only their names, roles and hashes, so
 * nobody can learn a token from it.
 */

import { z } from "zod";
import { NodeError } from "../../errors/errors.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";

const TokenRecord = z.strictObject({
  name: z.string(),
  role: z.enum(["view", "operate", "maintain"]),
  sha256: z.string().length(64),
  createdAt: z.iso.datetime(),
  lastUsedAt: z.iso.datetime().exactOptional(),
});
export type TokenRecord = z.infer<typeof TokenRecord>;
const FORMAT = "sojourn-tokens-v1";
const Tokens = z.strictObject({ format: z.literal(FORMAT), tokens: z.array(TokenRecord) });

const TOKENS_MAX = 1000;

export class TokenFile {
  readonly #file: JsonFile<z.infer<typeof Tokens>>;
  readonly #log: Pick<Log, "warn">;

  /** Reads the file, if there is one. Throws FILE_UNUSABLE. */
  constructor(path: string, log: Pick<Log, "warn">) {
    this.#file = new JsonFile(path, { schema: Tokens, empty: { format: FORMAT, tokens: [] } });
    this.#log = log;
    try {
      this.#file.read();
    } catch (cause) {
      const remedy = "move it away, and make new tokens with `sojourn token create`";
      const reason =
        cause instanceof z.ZodError ? "it is not a token file of Sojourn" : (cause as Error).message;
      throw new NodeError("FILE_UNUSABLE", { path, reason, remedy }, { cause });
    }
  }

  tokens(): readonly TokenRecord[] {
    return this.#file.read().tokens;
  }

  /** Adds a token. Throws USAGE if another token has the same name. */
  add(record: TokenRecord): Promise<void> {
    return this.#change((tokens) => {
      if (tokens.some(({ name }) => name === record.name)) {
        throw new NodeError("USAGE", { reason: `there is a token ${record.name} already` });
      }
      if (tokens.length >= TOKENS_MAX)
        throw new NodeError("USAGE", { reason: `the limit of ${TOKENS_MAX} tokens is reached` });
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
    this.#file.assume({ format: FORMAT, tokens: mark(this.tokens()) });
    this.#change(mark).catch((error: unknown) =>
      this.#log.warn("the time of a token's last use could not be saved", { error }),
    );
  }

  /** Resolves when all changes have been written. */
  idle(): Promise<void> {
    return this.#file.idle();
  }

  /** Changes the list of tokens and replaces the file. The new file is safely on the disk when this resolves. */
  #change(edit: (tokens: readonly TokenRecord[]) => TokenRecord[]): Promise<void> {
    return this.#file.change(({ format, tokens }) => ({ format, tokens: edit(tokens) }));
  }
}
