/**
 * Knows who may use the HTTP interface: programs with a token that the operator made for them, and people who signed
 * in with a code from `sojourn ui`. Only the SHA-256 of each token and code is stored and compared.
 */

import type { BrowserSession } from "../../contract/api.ts";
import type { Clock } from "../../system/clock.ts";
import type { SessionFile } from "./session-file.ts";
import {
  type EndedSession,
  hashOf,
  type NewSession,
  type Role,
  Sessions,
  secret,
  type Visitor,
} from "./sessions.ts";
import type { TokenFile, TokenRecord } from "./token-file.ts";

/** A token's last use is stored at most once in this time, because each change writes the file. */
const USED_STEP_MS = 10 * 60_000;
/**
 * Above this many wrong tokens and codes per second, the answer is HTTP_TOKENS_WRONG. Tokens are too long to be guessed
 * anyway: this error only asks a program with an old token to slow down.
 */
const WRONG_PER_SECOND_MAX = 10;

export class Visitors {
  readonly #file: TokenFile;
  readonly #sessionFile: SessionFile | undefined;
  readonly #clock: Clock;
  readonly #sessions: Sessions;
  /** For each token in use, by its hash: what to call when the token is no longer valid. */
  readonly #followers = new Map<string, Set<() => void>>();
  #wrong = { secondMs: Number.NEGATIVE_INFINITY, count: 0 };

  constructor({ file, sessionFile, clock }: { file: TokenFile; sessionFile?: SessionFile; clock: Clock }) {
    this.#sessionFile = sessionFile;
    this.#file = file;
    this.#clock = clock;
    this.#sessions = new Sessions({ clock, file: sessionFile }, (tokenHash) => this.#ended(tokenHash));
  }

  /** Makes a code with which one browser can sign in once. It is valid for five minutes. */
  code(visitor: Visitor): { code: string; expiresAtMs: number } {
    return this.#sessions.code(visitor);
  }

  /**
   * Exchanges a code for a session, which has a token of its own. `from` is the browser's address. Returns undefined if
   * the code is wrong, already used or too old.
   */
  enter(code: string, from = "local"): NewSession | undefined {
    return this.#sessions.begin(code, from) ?? this.#refused();
  }

  /** Ends the session that has this token, and returns it. Returns undefined if the token is a program's. */
  leave(token: string): EndedSession | undefined {
    const leaving = hashOf(token);
    return this.#sessions.end(({ tokenHash }) => tokenHash === leaving)[0];
  }

  /** Returns the visitor to whom this token belongs; undefined if the token is not valid. */
  find(token: string): Visitor | undefined {
    const hash = hashOf(token);
    const visitor = this.#sessions.use(hash);
    if (visitor !== undefined) return visitor;
    const record = this.#file.tokens().find(({ sha256 }) => sha256 === hash);
    if (record === undefined) return this.#refused();
    this.#used(record);
    return { caller: { kind: "token", name: record.name }, role: record.role };
  }

  /**
   * Calls `onEnd` when the token is removed, or its session ends. `endOld` finds sessions whose time is over. Returns a
   * function that removes `onEnd`.
   */
  follow(token: string, onEnd: () => void): () => void {
    const hash = hashOf(token);
    const followers = this.#followers.get(hash) ?? new Set();
    this.#followers.set(hash, followers.add(onEnd));
    return () => {
      followers.delete(onEnd);
      if (followers.size === 0 && this.#followers.get(hash) === followers) this.#followers.delete(hash);
    };
  }

  /** True if more wrong tokens have come within a second than people could enter by mistake. */
  get isFlooded(): boolean {
    return this.#wrong.count > WRONG_PER_SECOND_MAX && this.#clock.nowMs() - this.#wrong.secondMs < 1000;
  }

  /**
   * Makes a token for a program, and returns it. It cannot be read again later. Throws USAGE if another token has the
   * same name.
   */
  async createToken(name: string, role: Role): Promise<string> {
    const token = secret();
    const createdAt = new Date(this.#clock.wallMs()).toISOString();
    await this.#file.add({ name, role, sha256: hashOf(token), createdAt });
    return token;
  }

  tokens(): readonly Omit<TokenRecord, "sha256">[] {
    return this.#file.tokens().map(({ sha256: _, ...token }) => token);
  }

  /** Resolves when all changes of tokens and sessions are stored. */
  async idle(): Promise<void> {
    await Promise.all([this.#file.idle(), this.#sessionFile?.idle()]);
  }

  /** Removes the token with this name. Throws USAGE if there is none. */
  async removeToken(name: string): Promise<void> {
    const record = this.#file.tokens().find((token) => token.name === name);
    await this.#file.remove(name);
    if (record !== undefined) this.#ended(record.sha256);
  }

  sessions(): readonly BrowserSession[] {
    return this.#sessions.list();
  }

  /**
   * Ends the session with this id. `all` ends every session, and invalidates the unused sign-in links. Returns how many
   * sessions ended.
   */
  endSessions(id: string): number {
    const ended = id === "all" ? this.#sessions.endAll() : this.#sessions.end((each) => each.id === id);
    return ended.length;
  }

  /** Ends the sessions whose time is over. */
  endOld(): void {
    this.#sessions.endOld();
  }

  #refused(): undefined {
    const now = this.#clock.nowMs();
    if (now - this.#wrong.secondMs >= 1000) this.#wrong = { secondMs: now, count: 0 };
    this.#wrong.count += 1;
  }

  #used({ name, lastUsedAt }: TokenRecord): void {
    const now = this.#clock.wallMs();
    // The last use may lie in the future, if the host's clock was set back since.
    if (lastUsedAt !== undefined && Math.abs(now - Date.parse(lastUsedAt)) < USED_STEP_MS) return;
    this.#file.used(name, new Date(now).toISOString());
  }

  #ended(tokenHash: string): void {
    for (const onEnd of this.#followers.get(tokenHash) ?? []) onEnd();
  }
}
