/**
 * Turns the failure of a dial into a `NetworkError`.
 *
 * libp2p wraps an encrypter's exception in an error that keeps only its text. So each encrypter is watched, and the
 * original error is remembered until the connection's upgrade has failed.
 */

import type { ConnectionEncrypter, MultiaddrConnection } from "@libp2p/interface";
import { messageOf } from "../../protocol/errors.ts";
import { NetworkError } from "./errors.ts";
import { familiesHere, familyOf, isLoopbackAddress } from "./own-addresses.ts";

/** The error when a TCP connection was made, and a handshake on it failed. */
class UpgradeFailure extends Error {
  readonly wrongPeer: boolean;

  constructor(cause: unknown, { wrongPeer }: { wrongPeer: boolean }) {
    super(messageOf(cause), { cause });
    this.name = "UpgradeFailure";
    this.wrongPeer = wrongPeer;
  }
}

export class HandshakeWatch {
  readonly #errors = new WeakMap<object, unknown>();

  /** Returns an encrypter that works like the original one, and also remembers the errors that it throws. */
  watch<Components>(make: (components: Components) => ConnectionEncrypter) {
    return (components: Components): ConnectionEncrypter => {
      const encrypter = make(components);
      for (const way of ["secureInbound", "secureOutbound"] as const) {
        const secure = encrypter[way].bind(encrypter);
        encrypter[way] = async (raw, options) => {
          try {
            return await secure(raw, options);
          } catch (error) {
            this.#errors.set(raw, error);
            throw error;
          }
        };
      }
      return encrypter;
    };
  }

  failureOf(raw: MultiaddrConnection, error: unknown): Error {
    const cause = this.#errors.get(raw) ?? error;
    return new UpgradeFailure(cause, { wrongPeer: nameOf(cause) === "UnexpectedPeerError" });
  }
}

/** libp2p's errors that mean a refusal, not an unreachable host. */
const REFUSALS = new Set(["DialDeniedError", "InvalidPeerIdError", "ConnectionInterceptedError"]);

export function dialFailure(error: unknown, address: string): NetworkError {
  const cause = error instanceof AggregateError && error.errors.length > 0 ? error.errors[0] : error;
  if (cause instanceof NetworkError) return cause;
  if (cause instanceof UpgradeFailure) {
    if (cause.wrongPeer) return new NetworkError({ code: "NETWORK_WRONG_PEER", address }, { cause });
    const code = isSilence(cause.cause) ? "NETWORK_UNREACHABLE" : "NETWORK_REFUSED";
    return new NetworkError({ code, address, reason: cause.message }, { cause });
  }
  const code = REFUSALS.has(nameOf(cause)) ? "NETWORK_REFUSED" : "NETWORK_UNREACHABLE";
  return new NetworkError({ code, address, reason: lackOf(address) ?? messageOf(cause) }, { cause });
}

/** Whether the kernel has ended a connection because the peer acknowledged nothing. */
export function isSilence(error: unknown): boolean {
  return error instanceof Error && "code" in error && error.code === "ETIMEDOUT";
}

/** Explains a failed dial if this host has no address of that IP version. The kernel would only say "no route". */
function lackOf(address: string): string | undefined {
  const family = familyOf(address);
  const here = familiesHere();
  if (family === undefined || here.has(family) || isLoopbackAddress(address)) return undefined;
  return here.size === 0 ? "this host has no network address" : `this host has no ${family} address`;
}

function nameOf(error: unknown): string {
  return error instanceof Error ? error.name : "";
}
