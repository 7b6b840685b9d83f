/**
 * Fetches the VMs that have left a host for maintenance, from wherever they are. It only calls RPC methods, and keeps no
 * state, so it can be repeated after any interruption.
 */

import { setTimeout as pause } from "node:timers/promises";
import { Lanes } from "../../storage/turns.ts";
import type { ApiError } from "../errors/control-errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import type { DomainRow, MigrationSummary } from "./api.ts";
import type { Call, DrainedHost } from "./drain.ts";
import type { BusyOptions } from "./fields.ts";
import { replicationNotes } from "./replication-notes.ts";

export type WayBack = {
  call: Call;
  home: DrainedHost;
  busy?: BusyOptions;
  /** How long to go on after errors that may pass, counted from the last sign of progress. */
  patienceMs?: number;
  onProgress?(progress: MigrationSummary): void;
};

export type ReturnedVm = { domain: string; name: string; outcome: "returned" | "failed"; reason?: string };

const MOVES_AT_ONCE = 4;
const PATIENCE_MS = 30_000;
const RETRY_MS = 500;
const RETRY_MS_MAX = 15_000;
/** Errors that may pass: the hosts have not met since a boot, or the VM is on its way. */
const PASSING = new Set([
  ...["HOST_DEAD", "PEER_UNREACHABLE", "COMMAND_UNANSWERED", "CONTROL_TOO_MANY_REQUESTS"],
  ...["MIGRATION_BUSY", "MIGRATION_WAITS", "MIGRATION_INTERRUPTED"],
]);

/** Rejects only if the daemon does not list the VMs. */
export async function fetchBack(way: WayBack): Promise<ReturnedVm[]> {
  const { call, home } = way;
  const lanes = new Lanes(MOVES_AT_ONCE);
  const away = await call("away-from-home", { host: home.host });
  const patience = new Patience(way.patienceMs ?? PATIENCE_MS);
  const results = away
    .toSorted((a, b) => (a.name < b.name ? -1 : 1))
    .map(async (row): Promise<ReturnedVm> => {
      const vm = { domain: row.id, name: row.name };
      for (let waitMs = RETRY_MS; ; waitMs = Math.min(2 * waitMs, RETRY_MS_MAX)) {
        const { error, notes = [] } = await lanes.run(() => fetchOne(way, row, patience));
        if (error === undefined)
          return { ...vm, outcome: "returned", ...(notes.length > 0 && { reason: notes.join("; ") }) };
        if (!PASSING.has(error.code) || patience.isOver)
          return { ...vm, outcome: "failed", reason: reasonOf(error, home) };
        await pause(waitMs);
      }
    });
  return Promise.all(results);
}

/** Returns the error if the VM is not at home afterwards. */
async function fetchOne(
  way: WayBack,
  { id }: DomainRow,
  patience: Patience,
): Promise<{ error?: ApiError; notes?: string[] }> {
  const { call, home, busy = {}, onProgress } = way;
  const onEvent = (progress: MigrationSummary): void => onProgress?.(progress);
  try {
    const report = await call(
      "migrate",
      { domain: id, to: home.host, anywhere: true, options: busy },
      { onEvent },
    );
    patience.renew();
    return { notes: replicationNotes(report) };
  } catch (cause) {
    const error = nodeErrorOf(cause);
    // An earlier command has brought the VM home.
    if (error.code === "MIGRATION_TO_SELF") return {};
    if (error.code === "MIGRATION_BUSY" || error.code === "MIGRATION_WAITS") patience.renew();
    return { error };
  }
}

function reasonOf({ code, message, remedy }: ApiError, home: DrainedHost): string {
  if (code !== "COMMANDS_NOT_TAKEN") return message;
  return `${message}; ${home.self ? remedy : `\`sojourn undrain --back\` on ${home.hostName} needs no permission`}`;
}

class Patience {
  readonly #limitMs: number;
  #sinceMs = performance.now();

  constructor(limitMs: number) {
    this.#limitMs = limitMs;
  }

  get isOver(): boolean {
    return performance.now() - this.#sinceMs > this.#limitMs;
  }

  renew(): void {
    this.#sinceMs = performance.now();
  }
}
