/**
 * Failures of calls to libvirt. Match on `number`, never on the text: libvirt translates its texts, and a guest agent can
 * choose some of them.
 */

import { HypervisorError } from "../errors.ts";

/** From libvirt's `virErrorNumber`. */
export const ERROR_NUMBER = {
  noSupport: 3,
  invalidArgument: 8,
  /** Also for a character that a name must not have. */
  xmlDetail: 35,
  noDomain: 42,
  /** The VM's state does not allow the call. The number does not say which state that is. */
  operationInvalid: 55,
  noSnapshot: 72,
  argumentUnsupported: 74,
  operationUnsupported: 84,
} as const;

export class LibvirtError extends HypervisorError {
  /** libvirt's error number. Undefined if libvirt did not answer, in which case the call may still have succeeded. */
  readonly number: number | undefined;
  readonly text: string;

  constructor(text: string, number?: number, options?: ErrorOptions) {
    const reason = number === undefined ? text : `libvirt says: ${text}`;
    super({ code: "HYPERVISOR_PROCESS_FAILED", reason }, options);
    this.number = number;
    this.text = text;
  }
}

/** True if libvirt has answered with an error: with one of `names`, or with any if no names are given. */
export function isRefusal(error: unknown, ...names: readonly (keyof typeof ERROR_NUMBER)[]): boolean {
  if (!(error instanceof LibvirtError) || error.number === undefined) return false;
  return names.length === 0 || names.some((name) => ERROR_NUMBER[name] === error.number);
}

/** True if libvirt says that it has no such VM. */
export function isNoDomain(error: unknown): boolean {
  return isRefusal(error, "noDomain");
}

/** Returns the call's result, or undefined if its error matches `isRefusal`. Rejects on any other failure. */
export async function unlessRefused<T>(
  call: Promise<T>,
  ...names: readonly (keyof typeof ERROR_NUMBER)[]
): Promise<T | undefined> {
  try {
    return await call;
  } catch (error) {
    if (isRefusal(error, ...names)) return undefined;
    throw error;
  }
}
