/**
 * Decides whether a migration can still succeed: has the destination refused the VM, or would a new connection fail in
 * the same way?
 */

import { ProtocolError } from "../../../../protocol/errors.ts";
import { PROTOCOL_VERSION } from "../../../../protocol/limits.ts";
import type { Clock } from "../../../system/clock.ts";

/** Why the destination does not take the VM. `cause` is an error code of the destination, or PEER_VERSION. */
export type Refusal = { cause: string; reason: string };

/** Remembers whether the destination has ever answered, and whether it refused the VM. */
export class FirstContact {
  readonly #clock: Clock;
  readonly #startedAtMs: number;
  readonly #patienceMs: number;
  #isLinked = false;
  #refusal: Refusal | undefined;

  constructor(clock: Clock, patienceMs: number) {
    this.#clock = clock;
    this.#startedAtMs = clock.nowMs();
    this.#patienceMs = patienceMs;
  }

  get refusal(): Refusal | undefined {
    return this.#refusal;
  }

  refused({ code, reason }: { code: string; reason: string }): void {
    this.#refusal = { cause: code, reason };
  }

  linked(): void {
    this.#isLinked = true;
  }

  /**
   * Returns why this error ends the migration, or undefined if a new session may help. A destination that has never
   * answered is given up after a while: nothing has been copied yet.
   */
  hopelessReason(error: unknown): string | undefined {
    const isLate = this.#clock.nowMs() - this.#startedAtMs >= this.#patienceMs;
    const failure = hopelessFailure(error, { isInVain: !this.#isLinked && isLate });
    if (failure !== undefined) this.#refusal = failure.refusal;
    return failure?.reason;
  }
}

/**
 * Returns the reason if a new session would fail in the same way: the peer speaks another version or breaks the
 * protocol, or it could not be reached for long enough (`isInVain`). Undefined if only the link failed.
 */
function hopelessFailure(
  error: unknown,
  { isInVain }: { isInVain: boolean },
): { reason: string; refusal: Refusal | undefined } | undefined {
  const { code, message } = error as { code?: string; message: string };
  if (code === "NETWORK_NO_PROTOCOL" || code === "PROTOCOL_VERSION_MISMATCH") {
    const reason = `the destination speaks another version of the migration protocol; this host has version ${PROTOCOL_VERSION} (${message})`;
    return { reason, refusal: { cause: "PEER_VERSION", reason } };
  }
  if (error instanceof ProtocolError) return { reason: message, refusal: undefined };
  return isInVain
    ? { reason: `the destination cannot be reached: ${message}`, refusal: undefined }
    : undefined;
}
