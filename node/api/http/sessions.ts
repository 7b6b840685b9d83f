/** Keeps browser sessions and sign-in codes. While the daemon runs, their ages use the monotonic clock. */

import { createHash, randomBytes } from "node:crypto";
import type { BrowserSession, Caller } from "../../contract/api.ts";
import type { Clock } from "../../system/clock.ts";
import type { SessionFile } from "./session-file.ts";

export type Role = "view" | "operate" | "maintain";

/**
 * A program or a person that uses the HTTP interface. `caller` names the program's token, or the user who ran
 * `sojourn ui`.
 */
export type Visitor = { caller: Caller; role: Role };

const CODE_MS = 5 * 60_000;
const CODES_MAX = 100;
const SESSION_MS = 12 * 60 * 60_000;
const SESSION_IDLE_MS = 60 * 60_000;
const SESSIONS_MAX = 1000;
/** The use of sessions is stored at most once in this time. */
const USE_STORED_MS = 60_000;

type Session = { id: string; visitor: Visitor; from: string; beganAtMs: number; usedAtMs: number };

export type EndedSession = { id: string; visitor: Visitor };

/** A session that has just begun. Its token cannot be read again later. */
export type NewSession = { id: string; token: string; visitor: Visitor; expiresAtMs: number };

export class Sessions {
  readonly #clock: Clock;
  readonly #onEnd: (tokenHash: string) => void;
  readonly #codes = new Map<string, { visitor: Visitor; madeAtMs: number }>();
  /** All sessions by the hash of their token, the oldest first. */
  readonly #sessions = new Map<string, Session>();
  readonly #file: SessionFile | undefined;
  #savedAtMs = Number.NEGATIVE_INFINITY;

  constructor(
    { clock, file }: { clock: Clock; file: SessionFile | undefined },
    onEnd: (tokenHash: string) => void,
  ) {
    this.#clock = clock;
    this.#file = file;
    this.#onEnd = onEnd;
    const wallMs = clock.wallMs();
    const offsetMs = clock.nowMs() - wallMs;
    for (const { tokenHash, beganAtMs, usedAtMs, ...session } of file?.read() ?? []) {
      // If the host's clock was set back, the session's age is not known.
      if (usedAtMs > wallMs) continue;
      this.#sessions.set(tokenHash, {
        ...session,
        beganAtMs: beganAtMs + offsetMs,
        usedAtMs: usedAtMs + offsetMs,
      });
    }
  }

  /** Makes a code with which one browser can sign in once. It is valid for five minutes. */
  code(visitor: Visitor): { code: string; expiresAtMs: number } {
    const code = secret();
    this.#codes.set(hashOf(code), { visitor, madeAtMs: this.#clock.nowMs() });
    const [oldest] = this.#codes.keys();
    if (this.#codes.size > CODES_MAX && oldest !== undefined) this.#codes.delete(oldest);
    return { code, expiresAtMs: this.#clock.wallMs() + CODE_MS };
  }

  /** Exchanges a code for a session. Returns undefined if the code is wrong, already used or too old. */
  begin(code: string, from: string): NewSession | undefined {
    const hash = hashOf(code);
    const found = this.#codes.get(hash);
    this.#codes.delete(hash);
    const now = this.#clock.nowMs();
    if (found === undefined || now - found.madeAtMs > CODE_MS) return undefined;
    const [id, token, { visitor }] = [randomBytes(4).toString("hex"), secret(), found];
    this.#sessions.set(hashOf(token), { id, visitor, from, beganAtMs: now, usedAtMs: now });
    const [oldest] = this.#sessions.keys();
    if (this.#sessions.size > SESSIONS_MAX && oldest !== undefined) this.#end(oldest);
    this.#save();
    return { id, token, visitor, expiresAtMs: this.#clock.wallMs() + SESSION_MS };
  }

  /** Returns the visitor to whom the session with this token belongs, and notes that the session is used. */
  use(tokenHash: string): Visitor | undefined {
    const session = this.#sessions.get(tokenHash);
    if (session === undefined) return undefined;
    if (this.#isOver(session)) {
      this.#end(tokenHash);
      return undefined;
    }
    session.usedAtMs = this.#clock.nowMs();
    if (session.usedAtMs - this.#savedAtMs >= USE_STORED_MS) this.#save();
    return session.visitor;
  }

  /** Returns all sessions, the oldest first. */
  list(): BrowserSession[] {
    this.endOld();
    const [now, wallMs] = [this.#clock.nowMs(), this.#clock.wallMs()];
    const at = (ms: number): string => new Date(wallMs + ms - now).toISOString();
    return [...this.#sessions.values()].map(({ id, visitor, from, beganAtMs, usedAtMs }) => ({
      session: id,
      caller: visitor.caller,
      role: visitor.role,
      from,
      beganAt: at(beganAtMs),
      lastUsedAt: at(usedAtMs),
      expiresAt: at(beganAtMs + SESSION_MS),
    }));
  }

  /** Ends the sessions for which `isMeant` returns true. Returns them. */
  end(isMeant: (session: { id: string; tokenHash: string }) => boolean): EndedSession[] {
    const meant = [...this.#sessions].filter(([tokenHash, { id }]) => isMeant({ id, tokenHash }));
    for (const [tokenHash] of meant) this.#end(tokenHash);
    return meant.map(([, { id, visitor }]) => ({ id, visitor }));
  }

  /** Ends all sessions, and invalidates all unused codes. Returns the ended sessions. */
  endAll(): EndedSession[] {
    this.#codes.clear();
    return this.end(() => true);
  }

  /** Ends the sessions whose time is over. */
  endOld(): void {
    for (const [tokenHash, session] of this.#sessions) if (this.#isOver(session)) this.#end(tokenHash);
  }

  #isOver({ beganAtMs, usedAtMs }: Session): boolean {
    const now = this.#clock.nowMs();
    return now - beganAtMs > SESSION_MS || now - usedAtMs > SESSION_IDLE_MS;
  }

  #end(tokenHash: string): void {
    this.#sessions.delete(tokenHash);
    this.#save();
    this.#onEnd(tokenHash);
  }

  #save(): void {
    this.#savedAtMs = this.#clock.nowMs();
    this.#file?.save(() => {
      const offsetMs = this.#clock.wallMs() - this.#clock.nowMs();
      return [...this.#sessions].map(([tokenHash, session]) => ({
        ...session,
        tokenHash,
        beganAtMs: Math.floor(session.beganAtMs + offsetMs),
        usedAtMs: Math.floor(session.usedAtMs + offsetMs),
      }));
    });
  }
}

/** Returns 32 random bytes in base64url, which needs no escaping in a URL or a shell. */
export function secret(): string {
  return randomBytes(32).toString("base64url");
}

export function hashOf(text: string): string {
  return createHash("sha256").update(text).digest("hex");
}
