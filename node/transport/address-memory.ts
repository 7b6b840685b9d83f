/**
 * Dials the addresses of a host one after the other. Addresses that failed recently are tried last. Otherwise every
 * connection would first wait for an unreachable address, such as that of a VPN that is down.
 */

import { NetworkError } from "./errors.ts";

/** How long an address is tried last after a dial to it has failed. */
const BEHIND_MS = 5 * 60_000;
const KEPT_MAX = 1000;

export class AddressMemory {
  readonly #nowMs: () => number;
  /** When the last dial to each address failed; the latest failure is the last entry. */
  readonly #failedAtMs = new Map<string, number>();

  constructor(nowMs: () => number = () => performance.now()) {
    this.#nowMs = nowMs;
  }

  /**
   * Calls `dial` with each address until one succeeds. If all fail, rejects with the host's refusal if there was one,
   * or else with the error of the first address in `addresses`, which should be the best one.
   *
   * `timeoutMs`: how long one address may take to answer, if that is less than what `dial` allows.
   */
  async dialAny<T>(
    addresses: readonly string[],
    dial: (address: string, signal: AbortSignal | undefined) => Promise<T>,
    { signal, timeoutMs }: { signal?: AbortSignal | undefined; timeoutMs?: number } = {},
  ): Promise<T> {
    const failures = new Map<string, unknown>();
    for (const address of this.inOrder(addresses)) {
      const timeout = timeoutMs === undefined ? undefined : AbortSignal.timeout(timeoutMs);
      const signals = [signal, timeout].filter((each) => each !== undefined);
      try {
        const result = await dial(address, signals.length === 0 ? undefined : AbortSignal.any(signals));
        this.#failedAtMs.delete(address);
        return result;
      } catch (cause) {
        if (signal?.aborted) throw signal.reason;
        const reason = `no answer within ${timeoutMs} ms`;
        const isLate = timeout?.aborted === true;
        failures.set(
          address,
          isLate ? new NetworkError({ code: "NETWORK_UNREACHABLE", address, reason }, { cause }) : cause,
        );
        this.#note(address);
      }
    }
    const best = addresses.find((address) => !address.startsWith("/p2p/")) ?? addresses[0]!;
    throw [...failures.values()].find(isRefusal) ?? failures.get(best);
  }

  inOrder(addresses: readonly string[]): readonly string[] {
    const isBehind = (address: string): boolean =>
      this.#nowMs() - (this.#failedAtMs.get(address) ?? Number.NEGATIVE_INFINITY) < BEHIND_MS;
    return [...addresses.filter((each) => !isBehind(each)), ...addresses.filter(isBehind)];
  }

  #note(address: string): void {
    this.#failedAtMs.delete(address);
    this.#failedAtMs.set(address, this.#nowMs());
    const [oldest] = this.#failedAtMs.keys();
    if (this.#failedAtMs.size > KEPT_MAX) this.#failedAtMs.delete(oldest!);
  }
}

export function isRefusal(error: unknown): boolean {
  return error instanceof Error && "code" in error && error.code === "NETWORK_REFUSED";
}
