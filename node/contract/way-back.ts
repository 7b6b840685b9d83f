/**
 * Puts back the VMs that have left a host for maintenance: fetches them from wherever they are, and starts those that
 * should run. It only calls RPC methods, and keeps no state, so it can be repeated after any interruption.
 */

import { setTimeout as pause } from "node:timers/promises";
import { toType } from "../../protocol/command-text.ts";
import { Semaphore } from "../../storage/queues.ts";
import type { ApiError } from "../errors/control-errors.ts";
import { NodeError } from "../errors/errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import type { DomainRow, HopReport, MigrationSummary } from "./api.ts";
import type { Call, DrainedHost } from "./drain.ts";
import type { BusyOptions } from "./fields.ts";
import { reportNotes } from "./report-notes.ts";

export type WayBack = {
  call: Call;
  home: DrainedHost;
  busy?: BusyOptions;
  movesAtOnce?: number;
  /** How long to go on after errors that may pass, counted from the last sign of progress. */
  patienceMs?: number;
  onProgress?(progress: MigrationSummary): void;
  /** `remark` follows the VM's name, and says why it was started. */
  onStart?(vm: Absence, remark: string): Promise<void>;
};

/** A VM to put back. It is started if it `wasRunning` and has crashed, or if it `wasDrained` and is off. */
export type Absence = { id: string; name: string; isAway: boolean; wasRunning: boolean; wasDrained: boolean };

export type ReturnedVm = { domain: string; name: string; outcome: "returned" | "failed"; reason?: string };

const MOVES_AT_ONCE = 4;
const PATIENCE_MS = 30_000;
const RETRY_MS = 500;
const RETRY_MS_MAX = 15_000;
/** Errors that may pass: the hosts have not met since a boot, or a daemon has restarted. */
const PASSING = new Set([
  "HOST_DEAD",
  "PEER_UNREACHABLE",
  "COMMAND_UNANSWERED",
  "CONTROL_TOO_MANY_REQUESTS",
  "MIGRATION_INTERRUPTED",
]);
const IS_MOVING = new Set(["MIGRATION_BUSY", "MIGRATION_WAITS"]);
/** How long to wait for a VM's migration that another command has begun. Its progress cannot be seen from here. */
const OTHER_MIGRATION_MS_MAX = 30 * 60_000;

/** `noteDue` stores that a VM has to be started: it loses its home when it arrives, and the caller may end before that. */
export type FetchOptions = { startsCrashed?: boolean; noteDue?(row: DomainRow): Promise<void> };

/** Fetches all VMs that have `home` as their home. Rejects only if the daemon does not list them. */
export async function fetchBack(
  way: WayBack,
  { startsCrashed, noteDue }: FetchOptions = {},
): Promise<ReturnedVm[]> {
  const vms: Absence[] = [];
  for (const row of await way.call("away-from-home", { host: way.home.host })) {
    const vm = { ...absenceOf(row), ...(startsCrashed && { wasRunning: true }) };
    if (isDueToStart(vm, row.state)) await noteDue?.(row);
    vms.push(vm);
  }
  return putBack(way, vms);
}

/** `row`: from `away-from-home`. */
export function absenceOf({ id, name, home }: DomainRow): Absence {
  return {
    id,
    name,
    isAway: true,
    wasRunning: home?.wasRunning ?? false,
    wasDrained: home?.wasDrained ?? false,
  };
}

/** Brings each VM home, and starts it if it should run. Never rejects. */
export function putBack(way: WayBack, vms: readonly Absence[]): Promise<ReturnedVm[]> {
  const slots = new Semaphore(way.movesAtOnce ?? MOVES_AT_ONCE);
  const patience = new Patience(way.patienceMs ?? PATIENCE_MS);
  const putOne = async (vm: Absence): Promise<ReturnedVm> => {
    const row = { domain: vm.id, name: vm.name };
    const { error, report } = vm.isAway ? await fetchPatiently(way, vm, { slots, patience }) : {};
    if (error !== undefined) return { ...row, outcome: "failed", reason: reasonOf(error, way.home) };
    try {
      const restart = report === undefined || report.wasOff ? await slots.run(() => startIfDue(way, vm)) : [];
      const notes = [...restart, ...(report === undefined ? [] : reportNotes(report))];
      return { ...row, outcome: "returned", ...(notes.length > 0 && { reason: notes.join("; ") }) };
    } catch (cause) {
      const reason = `it is on ${way.home.hostName}, but does not start: ${nodeErrorOf(cause).message}`;
      return { ...row, outcome: "failed", reason };
    }
  };
  return Promise.all(vms.toSorted((a, b) => (a.name < b.name ? -1 : 1)).map(putOne));
}

/** Has `error` if the VM is not at home afterwards, and no `report` if an earlier command has brought it there. */
type Fetched = { error?: ApiError; report?: HopReport };

async function fetchPatiently(
  way: WayBack,
  { id }: Absence,
  { slots, patience }: { slots: Semaphore; patience: Patience },
): Promise<Fetched> {
  let busySinceMs: number | undefined;
  for (let waitMs = RETRY_MS; ; waitMs = Math.min(2 * waitMs, RETRY_MS_MAX)) {
    const { error, report } = await slots.run(() => fetchOne(way, id));
    if (report !== undefined) patience.renew();
    if (error === undefined) return { ...(report && { report }) };
    if (IS_MOVING.has(error.code)) {
      busySinceMs ??= performance.now();
      if (performance.now() - busySinceMs > OTHER_MIGRATION_MS_MAX) return { error };
      patience.renew();
    } else if (!PASSING.has(error.code) || patience.isOver) return { error };
    await pause(waitMs);
  }
}

async function fetchOne({ call, home, busy = {}, onProgress }: WayBack, domain: string): Promise<Fetched> {
  const onEvent = (progress: MigrationSummary): void => onProgress?.(progress);
  try {
    return {
      report: await call("migrate", { domain, to: home.host, anywhere: true, options: busy }, { onEvent }),
    };
  } catch (cause) {
    const error = nodeErrorOf(cause);
    if (error.code !== "MIGRATION_TO_SELF") return { error };
    // The migration of an interrupted drain may yet take the VM away.
    const { name = domain, migration } = (await call("show", { domain }).catch(() => undefined)) ?? {};
    if (migration?.fromName !== home.hostName) return {};
    return { error: new NodeError("MIGRATION_BUSY", { domain: name, migration: migration.migration }) };
  }
}

/** Whether a VM in this state is started at home. A VM that an operator or its own guest has shut down stays off. */
function isDueToStart({ wasRunning, wasDrained }: Absence, state: DomainRow["state"]): boolean {
  return state === "crashed" ? wasRunning : state === "shutoff" && wasDrained;
}

/** Returns remarks for the user. */
async function startIfDue({ call, onStart }: WayBack, vm: Absence): Promise<string[]> {
  const { state } = await call("show", { domain: vm.id });
  const hasCrashed = state === "crashed";
  if (!isDueToStart(vm, state))
    return hasCrashed ? [`it has crashed: ${toType`sojourn start ${vm.name}`} boots it`] : [];
  await call("start", { domain: vm.id, anywhere: true });
  const remark = `${hasCrashed ? "had crashed" : "was shut down by a drain"}, and was started again`;
  await onStart?.(vm, remark);
  return [`it ${remark}`];
}

function reasonOf({ code, message, remedy }: ApiError, home: DrainedHost): string {
  if (code === "COMMANDS_NOT_TAKEN" && !home.self)
    return `${message}; \`sojourn undrain --back\` on ${home.hostName} needs no permission`;
  return remedy === undefined ? message : `${message}; ${remedy}`;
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
