/** Finds a migration's bottleneck: samples the transfer repeatedly, and reports the most frequent cause. */

import type { HopReport } from "../../../contract/api.ts";
import type { Connection } from "../../../transport/network.ts";

type Cause = NonNullable<HopReport["limitedBy"]>;

export type Copying = {
  connection: Pick<Connection, "pace" | "bytesSent">;
  /** The rate limit holds data back. */
  isHeld: boolean;
  isReading: boolean;
  spareCores: number;
};

/** `load`: for which share of the time the event loop was busy. */
type Recent = { bytesPerSecond: number; load: number };

const LOOK_EVERY_MS = 100;
const LOOKS_MIN = 5;
/** The rate is averaged over this many samples, because a slow link accepts frames only occasionally. */
const RATE_LOOKS = 20;
/** The link counts as full if the copy reaches this share of what the kernel has measured. */
const LINK_SHARE_MIN = 0.7;
const LOAD_MAX = 0.85;
const SPARE_CORES_MIN = 0.2;

export class Bottleneck {
  readonly #counts = new Map<Cause, number>();
  #timer: NodeJS.Timeout | undefined;

  /** Starts sampling. `look` returns the transfer's state, or undefined while nothing is being copied. */
  watch(look: () => Copying | undefined): void {
    let used = performance.eventLoopUtilization();
    let looks: { connection: object; atMs: number; bytes: number }[] = [];
    this.#timer = setInterval(() => {
      const { utilization: load } = performance.eventLoopUtilization(used);
      used = performance.eventLoopUtilization();
      const copying = look();
      if (copying === undefined) return;
      const { connection } = copying;
      const now = { connection, atMs: performance.now(), bytes: connection.bytesSent() };
      looks = [...looks.filter((each) => each.connection === connection), now].slice(-RATE_LOOKS);
      const [first = now] = looks;
      const bytesPerSecond = ((now.bytes - first.bytes) * 1000) / Math.max(1, now.atMs - first.atMs);
      this.note(causeOf(copying, { bytesPerSecond, load }));
    }, LOOK_EVERY_MS).unref();
  }

  note(cause: Cause): void {
    this.#counts.set(cause, (this.#counts.get(cause) ?? 0) + 1);
  }

  stop(): void {
    clearInterval(this.#timer);
  }

  report(): Pick<HopReport, "limitedBy"> {
    const [most] = [...this.#counts].sort(([, a], [, b]) => b - a);
    return most === undefined || most[1] < LOOKS_MIN ? {} : { limitedBy: most[0] };
  }
}

export function causeOf({ connection, isHeld, isReading, spareCores }: Copying, recent: Recent): Cause {
  if (isHeld) return "limit";
  if (recent.load > LOAD_MAX) return "processor";
  const pace = connection.pace();
  if (pace !== undefined && !pace.isAtLeast && recent.bytesPerSecond >= pace.bytesPerSecond * LINK_SHARE_MIN)
    return "link";
  if (isReading && spareCores >= SPARE_CORES_MIN) return "disk";
  // On a high-latency route, count the time spent waiting for answers against the link.
  if (pace !== undefined && !pace.isNear) return "link";
  return spareCores < SPARE_CORES_MIN ? "processor" : "destination";
}
