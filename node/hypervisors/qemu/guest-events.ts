/**
 * Logs the events that QEMU reports of its guest. A guest can cause some of them without end, so only a limited
 * number of these is logged.
 */

import type { Log } from "../../system/log.ts";
import type { QmpEvent } from "../qmp/qmp-client.ts";

const MESSAGE = "the guest's machine";
/** Events of a migration, or of an operator's command. */
const COURSE_EVENTS = ["STOP", "RESUME", "MIGRATION"];
/** Events that the guest or its disk causes. */
const GUEST_EVENTS = [
  "RESET",
  "SHUTDOWN",
  "GUEST_PANICKED",
  "GUEST_CRASHLOADED",
  "BLOCK_IO_ERROR",
  "WATCHDOG",
];
/** At most this many lines are logged for one kind of event of one VM in a period. */
const LINES_MAX = 10;
const PERIOD_MS = 60_000;

export class GuestEvents {
  readonly #log: Pick<Log, "info" | "warn">;
  readonly #periodMs: number;
  /** For each VM and kind of event: how often the event has occurred in the present period. */
  readonly #counts = new Map<string, number>();

  constructor(log: Pick<Log, "info" | "warn">, { periodMs = PERIOD_MS } = {}) {
    this.#log = log;
    this.#periodMs = periodMs;
  }

  note(domain: string, { event, data, timestampMs }: QmpEvent): void {
    const fields = { domain, event, atMs: timestampMs, ...data };
    if (COURSE_EVENTS.includes(event)) this.#log.info(MESSAGE, fields);
    else if (GUEST_EVENTS.includes(event) && this.#count(domain, event) <= LINES_MAX)
      this.#log.warn(MESSAGE, fields);
  }

  #count(domain: string, event: string): number {
    const key = `${event} ${domain}`;
    const count = (this.#counts.get(key) ?? 0) + 1;
    this.#counts.set(key, count);
    if (count === 1) setTimeout(() => this.#endPeriod(key, { domain, event }), this.#periodMs).unref();
    return count;
  }

  #endPeriod(key: string, fields: { domain: string; event: string }): void {
    const leftOut = (this.#counts.get(key) ?? 0) - LINES_MAX;
    this.#counts.delete(key);
    if (leftOut > 0) this.#log.warn(MESSAGE, { ...fields, leftOut });
  }
}
