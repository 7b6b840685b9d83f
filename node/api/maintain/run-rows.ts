/** Describes maintenance runs for users, from the records that this host has. */

import { toType } from "../../../protocol/command-text.ts";
import type { Step, Turn } from "../../../protocol/maintain/records.ts";
import {
  type GivenOrder,
  holdsLock,
  hostsLeft,
  isEnded,
  isOverdue,
  ordersIn,
  type Records,
  stoppedBy,
  turnIn,
} from "../../../protocol/maintain/runs.ts";
import { usualWait } from "../../../protocol/maintain/waits.ts";
import type { MaintenanceRun, StatusProblem } from "../../contract/api.ts";
import { isOver } from "../../contract/maintain-words.ts";
import { formatDuration } from "../../system/durations.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { named } from "../words.ts";

export type RunFacts = {
  records: Records;
  nowMs: number;
  nameOf(host: string): string;
  isUp(host: string): boolean;
};

type Verdict = Pick<MaintenanceRun, "state" | "says" | "remedy">;

const DOES: Readonly<Record<Step, string>> = {
  waiting: "waits for its turn",
  locked: "asks all members",
  copying: "copies its disks ahead",
  draining: "moves its VMs away",
  servicing: "is being serviced",
  rebooting: "reboots",
  checking: "checks itself",
  returning: "fetches its VMs",
  done: "is done",
  ended: "has left the run",
};

export function runFacts(deps: ApiDeps): RunFacts {
  const { maintain, membership, self } = deps;
  return {
    records: maintain.store.records,
    nowMs: maintain.wallMs(),
    nameOf: (host) => hostNameOf(deps, host),
    isUp: (host) => host === self || membership.statusOf(host) === "alive",
  };
}

/** Returns all known runs, the newest first. */
export function runRows(facts: RunFacts): MaintenanceRun[] {
  const { records } = facts;
  // A start ends all earlier orders, which sorts them better than the clocks of different hosts do.
  const orders = ordersIn(records).sort((a, b) => Number(isEnded(records, a)) - Number(isEnded(records, b)));
  return [...Map.groupBy(orders, ({ run }) => run).values()].map(([order]) => runRow(facts, order!));
}

/** Returns the lines of `status`. */
export function runProblems(runs: readonly MaintenanceRun[]): StatusProblem[] {
  return runs
    .filter((run) => !isOver(run))
    .map(({ state, says, remedy = "`sojourn maintain --status` shows every host" }) => {
      const isUrgent = state === "stopped";
      return { code: isUrgent ? "MAINTENANCE_STOPPED" : "MAINTENANCE_RUNS", isUrgent, says, remedy };
    });
}

function runRow(facts: RunFacts, order: GivenOrder): MaintenanceRun {
  const { records, nameOf } = facts;
  const turns = order.hosts
    .filter((host) => records.has(host))
    .map((host) => {
      const turn = shownTurn(records, order, host);
      const { step = "waiting", failure, vms } = turn ?? {};
      return {
        host,
        hostName: nameOf(host),
        step,
        says: wordsOf(turn),
        hasFailed: failure !== undefined,
        ...(vms && { vms }),
      };
    });
  const startedAt = new Date(order.atMs).toISOString();
  return { id: order.run, ...verdictOf(facts, order), byName: nameOf(order.by), startedAt, turns };
}

/** Hides a failure that a resume has cleared, also before its host has published that. */
function shownTurn(records: Records, order: GivenOrder, host: string): Turn | undefined {
  const turn = turnIn(records, order, host);
  return turn === undefined || turn.order === order.id
    ? turn
    : { ...turn, failure: undefined, waitsFor: undefined };
}

function wordsOf(turn: Turn | undefined): string {
  if (turn?.failure !== undefined) return `has stopped: ${turn.failure.says}`;
  return turn?.waitsFor === undefined ? DOES[turn?.step ?? "waiting"] : `waits: ${turn.waitsFor.says}`;
}

function verdictOf(facts: RunFacts, order: GivenOrder): Verdict {
  const { records, nameOf, nowMs } = facts;
  const left = hostsLeft(records, order);
  const done = order.hosts.filter((host) => records.has(host) && !left.includes(host));
  const [present] = left;
  if (present === undefined) {
    const missed = [...order.without, ...order.hosts.filter((host) => !records.has(host))];
    const without = missed.length > 0 ? `; the run went without ${named(missed.map(nameOf))}` : "";
    const hosts = named(done.map(nameOf)) || "no host";
    const notes = notesOf(records, order);
    const vms = notes === "" ? ", whose VMs are home" : "";
    return { state: "done", says: `Maintenance is done on ${hosts}${vms}${without}${notes}` };
  }
  if (isEnded(records, order)) return endOf(facts, order);
  const culprit = stoppedBy(records, order) ?? (isOverdue(records, order, nowMs) ? present : undefined);
  if (culprit !== undefined) return stopOf(facts, order, culprit);
  const turn = shownTurn(records, order, present);
  const remedy = turn?.waitsFor?.remedy;
  const says = `Maintenance is at host ${done.length + 1} of ${done.length + left.length}: ${nameOf(present)} ${wordsOf(turn)}`;
  return { state: "running", says, ...(remedy !== undefined && { remedy }) };
}

function notesOf(records: Records, order: GivenOrder): string {
  const notes = order.hosts.flatMap((host) => turnIn(records, order, host)?.note ?? []);
  return notes.map((note) => `; ${note}`).join("");
}

function stopOf({ records, nameOf, isUp }: RunFacts, order: GivenOrder, host: string): Verdict {
  const [name, limit] = [nameOf(host), formatDuration(order.timeoutMs)];
  const { failure, waitsFor, isLate, step = "waiting" } = shownTurn(records, order, host) ?? {};
  const silence = {
    says: `it has not come back within ${limit}`,
    remedy: `bring ${name} up, or go on without it: ${toType`sojourn maintain --resume --without ${name}`}`,
  };
  const delay = isLate
    ? { says: `it was late, and now ${DOES[step]}` }
    : (usualWait(step, name) ?? { says: `it ${DOES[step]}, after ${limit} without progress` });
  const reason: NonNullable<Turn["failure"]> = failure ?? (isUp(host) ? (waitsFor ?? delay) : silence);
  const ways = `\`sojourn maintain --resume\` on ${nameOf(order.by)} goes on, and \`sojourn end maintain\` brings the VMs home`;
  return {
    state: "stopped",
    says: `Maintenance has stopped at ${name}: ${reason.says}`,
    remedy: reason.remedy === undefined ? ways : `${reason.remedy}; ${ways}`,
  };
}

function endOf({ records, nameOf, isUp, nowMs }: RunFacts, order: GivenOrder): Verdict {
  const left = hostsLeft(records, order);
  const says = `Maintenance was ended before it was done on ${named(left.map(nameOf))}${notesOf(records, order)}`;
  for (const host of left) {
    const [turn, name] = [turnIn(records, order, host), nameOf(host)];
    if (turn !== undefined && holdsLock(turn)) {
      if (isUp(host)) {
        const isStuck = turn.failure === undefined && nowMs - turn.progressAtMs > turn.timeoutMs;
        // A remedy tells `end maintain` to wait no longer.
        const wait = isStuck ? (turn.waitsFor ?? usualWait(turn.step, name)) : undefined;
        if (wait === undefined) return { state: "ending", says: `${says}; ${name} ${DOES[turn.step]}` };
        const remedy = `${wait.remedy ?? "remove the cause"}; ${name} then fetches its VMs`;
        return { state: "ending", says: `${says}; ${name} waits: ${wait.says}`, remedy };
      }
      const remedy = `if ${name} is lost for good, ${toType`sojourn revoke ${name}`} removes it`;
      return {
        state: "ending",
        says: `${says}; ${name} is down, and fetches its VMs when it is back`,
        remedy,
      };
    }
    if (turn?.step === "ended" && turn.failure !== undefined) {
      const again = `\`sojourn undrain --back\` on ${name} tries again`;
      const remedy = turn.failure.remedy === undefined ? again : `${turn.failure.remedy}; ${again}`;
      return { state: "ended", says: `${says}; ${turn.failure.says}`, remedy };
    }
  }
  return { state: "ended", says };
}
