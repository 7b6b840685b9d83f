/** Hears where a domain's guest works, without asking any daemon, and notices if it works on two hosts. */

import { join } from "node:path";
import { ControlConnection } from "../../../node/test-guest/control-socket.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import { pause, until } from "../../harness/waiting.ts";

/** `guest` differs for each process. `counter` grows while the guest works, and begins again when it boots. */
export type Sighting = { atMs: number; host: string; guest: string; counter: number };

const APART_MS = 1_000;
const ASK_EVERY_MS = 100;

export class Sightings {
  readonly violations: string[] = [];
  /** So many times the guest may still go on at once on another host, with its counter. */
  migrations = 0;
  /** The longest time without a sighting since this was last set to 0. */
  longestSilenceMs = 0;
  #last: Sighting | undefined;
  #isStopped = false;

  get last(): Sighting | undefined {
    return this.#last;
  }

  note(seen: Sighting): void {
    const before = this.#last;
    this.#last = seen;
    if (before === undefined) return;
    const apartMs = seen.atMs - before.atMs;
    this.longestSilenceMs = Math.max(this.longestSilenceMs, apartMs);
    if (before.host === seen.host || apartMs >= APART_MS) return;
    if (seen.counter > before.counter && this.migrations > 0) this.migrations--;
    else
      this.violations.push(
        `the guest worked on ${before.host}, and ${Math.round(apartMs)} ms later on ${seen.host}`,
      );
  }

  /** Resolves with the first sighting from now on that `isWanted`. */
  next(what: string, timeoutMs: number, isWanted = (_: Sighting): boolean => true): Promise<Sighting> {
    const sinceMs = performance.now();
    const look = (): Sighting | undefined =>
      this.#last !== undefined && this.#last.atMs > sinceMs && isWanted(this.#last) ? this.#last : undefined;
    return until(what, look, { timeoutMs });
  }

  /** The embedded guest has no network. It reports its counter on the socket of its own process. */
  async listenTo({ name, runDir }: ClusterHost, domain: string): Promise<void> {
    while (!this.#isStopped) {
      const guest = await ControlConnection.connect(join(runDir, domain, "control")).catch(() => undefined);
      // An error means that the guest has ended.
      if (guest !== undefined) await this.#follow(name, guest).catch(() => undefined);
      guest?.close();
      await pause(ASK_EVERY_MS);
    }
  }

  stop(): void {
    this.#isStopped = true;
  }

  async #follow(host: string, guest: ControlConnection): Promise<void> {
    for (let before = Infinity; !this.#isStopped; await pause(ASK_EVERY_MS)) {
      const { figures } = await guest.request({ op: "inspect" });
      const { state, pid, steps = 0 } = figures as { state: string; pid: number; steps?: number };
      if (state === "running" && steps > before)
        this.note({ atMs: performance.now(), host, guest: String(pid), counter: steps });
      before = steps;
    }
  }
}
