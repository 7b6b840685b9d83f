/** The checks of every step that look at reports: `list`, `show`, `points`, `status` and the page are true on every host. */

import type {
  CopyCheck,
  DomainDetail,
  DomainRow,
  Protection,
  Status,
  StatusProblem,
} from "../../../node/contract/api.ts";
import { eventually, Fault } from "./fault.ts";
import { HOSTS, NEIGHBOUR, ROOT_DISK } from "./model.ts";
import type { Operator } from "./operator.ts";

/** An age is computed a moment before this process looks at its own clock. */
const AGE_SLACK_SECONDS = 3;

export const DAMAGE_CODES: readonly string[] = ["COPY_DAMAGED", "COPY_MENDED", "DISK_DIFFERS"];

/** What each host that is up has said. */
export type Reports = ReadonlyMap<string, { detail: DomainDetail; points: readonly Protection[] }>;

/** Waits until each host tells the truth, and remembers the remedies that it prints then. */
export async function checkReports(operator: Operator): Promise<Reports> {
  const { site, model } = operator;
  const reports = new Map<string, { detail: DomainDetail; points: readonly Protection[] }>();
  for (const host of model.up) {
    // Each report has its own wait, so that waiting for news repeats one call only.
    await eventually(async () => {
      const rows = await site.call(host, "list", {});
      checkList(operator, `list on ${host}`, rows);
      checkNeighbours(operator, `list on ${host}`, rows);
    });
    const { wants } = await eventually(async () =>
      checkStatus(operator, `status on ${host}`, await site.call(host, "status", {})),
    );
    const report = await eventually(() => checkDetail(operator, host));
    await eventually(() => checkPage(operator, host));
    reports.set(host, report);
    if (host === model.vm.owner) model.placement.home = report.detail.home?.hostName;
    for (const text of [
      report.detail.advice,
      report.detail.restart?.remedy,
      // The operator who has paused the guest does not follow the advice to resume it.
      ...wants
        .filter(({ code }) => !(model.vm.isPaused && code === "DOMAIN_IN_DOUBT"))
        .map(({ remedy }) => remedy),
    ])
      if (text !== undefined) operator.read(host, text);
  }
  return reports;
}

/** Returns the problems of `status` that are about damage. */
export async function damageWants({ site }: Operator, host: string): Promise<StatusProblem[]> {
  return (await site.call(host, "status", {})).wants.filter(({ code }) => DAMAGE_CODES.includes(code));
}

/** Waits until each host that is up knows which hosts are alive, dead and revoked. */
export async function untilMembersAgree({ model, site }: Operator): Promise<void> {
  await eventually(async () => {
    for (const host of model.up) {
      const members = await site.call(host, "members", {});
      for (const name of HOSTS) {
        const state = members.find((member) => member.host === site.idOf(name))?.state;
        if (state !== (model.revoked.has(name) ? "revoked" : model.down.has(name) ? "dead" : "alive"))
          throw new Fault("false-status", `${host} takes ${name} for ${state}`);
      }
    }
  });
}

async function checkDetail(
  operator: Operator,
  host: string,
): Promise<{ detail: DomainDetail; points: readonly Protection[] }> {
  const askedAtMs = Date.now();
  const [detail, points] = await Promise.all([operator.show(host), operator.points(host)]);
  checkList(operator, `show on ${host}`, [detail]);
  checkAdvice(operator, host, detail);
  checkNoAlarm(operator, `show on ${host}`, detail.checks ?? []);
  if (operator.model.hasOwner && host === operator.model.vm.owner) checkSchedules(operator, detail);
  checkAges(operator, { host, detail, points, askedAtMs });
  return { detail, points };
}

/** The step `rot` mends all that it damages. So between steps, only `tamper`, `reuse` and `spoil` lead to findings. */
export function checkNoAlarm(operator: Operator, where: string, copies: readonly CopyCheck[]): void {
  if (operator.model.spoilt !== undefined) return;
  for (const copy of copies) {
    const isRight = copy.findings.length === 0 || operator.model.onceTampered.has(copy.hostName);
    operator.expect(isRight, "false-alarm", `nothing is damaged, and ${where} says ${JSON.stringify(copy)}`);
  }
}

/** Checks what the page's overview is drawn from. */
async function checkPage(operator: Operator, host: string): Promise<void> {
  const [{ items }, status] = await Promise.all([
    operator.site.page<{ items: readonly DomainRow[] }>(host, "/domains"),
    operator.site.page<Status>(host, "/status"),
  ]);
  checkList(operator, `the page of ${host}`, items);
  checkStatus(operator, `the page of ${host}`, status);
}

function checkList(operator: Operator, where: string, all: readonly DomainRow[]): void {
  const { vm, hasOwner, isInDoubt, bases } = operator.model;
  // A host may still have a replica of the VM from before a restore gave it a new id.
  const rows = all.filter(
    ({ id, name, state }) => id === vm.id || (state !== "gone" && !name.startsWith(NEIGHBOUR)),
  );
  const [row] = rows;
  operator.expect(rows.length === 1, "false-place", `${where} has ${rows.length} VMs`);
  if (row === undefined) return;
  const says = `${where} says ${row.state} on ${row.hostName}${row.conflict ? ", in conflict" : ""}`;
  if (isInDoubt) {
    operator.expect(row.state !== "running", "false-place", `${says}, and it runs nowhere`);
    return;
  }
  const state = !hasOwner ? "unknown" : vm.isPaused ? "suspended" : vm.state;
  // Other hosts learn of a pause only when the VM moves.
  const isUntold = vm.isPaused && row.state === "running" && !where.endsWith(vm.owner);
  const isPlaced =
    (row.state === state || isUntold) && row.hostName === vm.owner && row.conflict === undefined;
  operator.expect(isPlaced, "false-place", `${says}; the truth is ${state} on ${vm.owner}`);
  // The state `unknown` marks the whole row as old.
  if (!hasOwner) return;
  operator.model.placement.checkVm(where, row);
  // Only `list` on the VM's host says how large the guest finds a qcow2 image. Other reports give the room for its file.
  const hasOnlyRoom = bases !== undefined && where !== `list on ${vm.owner}`;
  const sizeOf = ({ name, sizeBytes, guestBytes }: DomainRow["vbds"][number]): number | undefined =>
    guestBytes ?? (hasOnlyRoom && name === ROOT_DISK ? vm.disks.get(name) : sizeBytes);
  const shown = [row.name, row.memoryBytes, ...row.vbds.map((vbd) => `${vbd.name}=${sizeOf(vbd)}`)].join(" ");
  const real = [vm.name, vm.memoryBytes, ...[...vm.disks].map(([name, bytes]) => `${name}=${bytes}`)].join(
    " ",
  );
  operator.expect(shown === real, "false-settings", `${where} says "${shown}"; the truth is "${real}"`);
}

/** The other VMs stay where they are, and off. */
function checkNeighbours(operator: Operator, where: string, rows: readonly DomainRow[]): void {
  const { model } = operator;
  for (const [name, host] of model.neighbours) {
    if (model.down.has(host)) continue;
    const row = rows.find((each) => each.name === name);
    const message = `${name} is off on ${host}, and ${where} says ${row?.state} on ${row?.hostName}`;
    operator.expect(row?.state === "shutoff" && row.hostName === host, "false-place", message);
  }
}

function checkAdvice(operator: Operator, host: string, { advice }: DomainDetail): void {
  const { vm, hasOwner } = operator.model;
  if (!hasOwner) return;
  const place = /\bis on (\w+)/.exec(advice)?.[1] ?? vm.owner;
  const alarms = host === vm.owner ? /FENCED|CONFLICT|OLDER STATE/ : /CONFLICT|OLDER STATE/;
  const message = `the VM is ${vm.state} on ${vm.owner}, and show on ${host} says: ${advice}`;
  operator.expect(place === vm.owner && !alarms.test(advice), "false-advice", message);
}

function checkSchedules(operator: Operator, { protection = [], restart }: DomainDetail): void {
  const { schedules, hasFailover, owner } = operator.model.vm;
  const shown = protection
    .map(({ hostName, everySeconds }) => `${hostName} every ${everySeconds} s`)
    .toSorted();
  const real = [...schedules].map(([host, { everySeconds }]) => `${host} every ${everySeconds} s`).toSorted();
  if (restart !== undefined) shown.push("failover");
  if (hasFailover) real.push("failover");
  const message = `show on ${owner} says [${shown.join(", ")}]; the truth is [${real.join(", ")}]`;
  operator.expect(shown.join() === real.join(), "false-settings", message);
}

type Ages = { host: string; detail: DomainDetail; points: readonly Protection[]; askedAtMs: number };

/** No recovery point seems younger than it is, and a host knows the age of its own one. */
function checkAges(operator: Operator, { host, detail, points, askedAtMs }: Ages): void {
  const secondsOf = (at: string, nowMs: number): number => (nowMs - Date.parse(at)) / 1000;
  for (const { hostName, point } of [...points, ...(detail.protection ?? [])]) {
    if (point === undefined) continue;
    const least = secondsOf(point.at, askedAtMs) - AGE_SLACK_SECONDS;
    const message = `${host} says that the point of ${point.at} on ${hostName} is ${point.ageSeconds} s old`;
    operator.expect(point.ageSeconds >= least, "false-age", message);
  }
  const own = points.find(({ hostName }) => hostName === host)?.point;
  const listed = detail.replicas.find(({ hostName }) => hostName === host);
  if (own === undefined || listed?.ageSeconds === undefined || listed.dirtyBlocks !== undefined) return;
  const seconds = secondsOf(own.at, Date.now());
  const message = `${host} has a point of ${seconds} s ago, and lists its copy as ${listed.ageSeconds} s old`;
  operator.expect(listed.ageSeconds <= seconds + AGE_SLACK_SECONDS, "false-age", message);
}

function checkStatus(operator: Operator, where: string, status: Status): Status {
  const { model } = operator;
  const { counts, wants, isFine } = status;
  const has = (code: string): boolean => wants.some((want) => want.code === code);
  const expect = (isTrue: boolean, truth: string): void =>
    operator.expect(isTrue, "false-status", `${truth}, and ${where} says: ${textOf(status)}`);
  expect(counts.hostsAlive === model.up.length, `${model.up.length} hosts are up`);
  const runs = model.isRunning && !model.vm.isPaused;
  const isUntold = model.vm.isPaused && status.hostName !== model.vm.owner;
  expect(counts.domainsRunning === Number(runs) || isUntold, `the VM ${runs ? "runs" : "does not run"}`);
  const silent = wants.filter(({ code }) => code === "HOST_SILENT").map(({ host }) => host);
  // A revoked host is missed only while it has a VM, and the operator may have put that reminder away.
  const missed = [...model.down].filter((host) => !model.revoked.has(host));
  const isReminder = (host = ""): boolean =>
    (model.revoked.has(host) && host === model.vm.owner) ||
    (model.lostWithVms.has(host) && !missed.includes(host));
  const named = silent.filter((host) => !isReminder(host));
  expect(
    named.toSorted().join() === missed.toSorted().join(),
    `${missed.join(" and ") || "no host"} is down`,
  );
  if (model.isInDoubt) expect(status.hostName !== model.vm.owner || !isFine, "the VM is in doubt");
  if (missed.includes(model.vm.owner)) expect(!isFine, "the VM's host is down");
  if (!model.hasOwner) return status;
  expect(has("DOMAIN_CRASHED") === (model.vm.state === "crashed"), `the VM is ${model.vm.state}`);
  // After a minute, status names every paused guest.
  const isInDoubt = wants.some(
    ({ code, says }) => code === "DOMAIN_IN_DOUBT" && !(model.vm.isPaused && says.includes(" is frozen on ")),
  );
  expect(!has("DOMAIN_CONFLICT") && !isInDoubt, `the VM is on ${model.vm.owner}`);
  return status;
}

export function textOf({ sentence, wants }: Status): string {
  return [sentence, ...wants.map(({ says, remedy }) => (remedy ? `${says} (${remedy})` : says))].join(" | ");
}
