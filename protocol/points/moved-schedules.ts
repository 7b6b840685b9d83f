/** Decides which hosts a VM is replicated to after it has changed hosts (POINTS.md §22.6). */

import type { Choice, HostId, Schedule } from "../messages.ts";

export type Terms = { schedules: readonly Schedule[]; choices: readonly Choice[] };

/** `gone`: chosen hosts that are no longer members of the cluster. */
export type Move = { from: HostId; to: HostId; gone: readonly HostId[] };

/** A schedule's points go to the host `to` instead of `from`. */
export type ScheduleChange = { from: HostId; to: HostId };

export function termsAfter(terms: Terms, move: Move): Terms & { changes: ScheduleChange[] } {
  const known = terms.schedules.filter(({ host }) => host !== move.from);
  const active = known.filter(({ everyMs }) => everyMs !== undefined);
  const choices = active.map(
    ({ host }) => terms.choices.find((each) => each.host === host) ?? { host, chosen: host, home: move.from },
  );
  const changes = changesOf(choices, move);
  const nextOf = (host: HostId): HostId => changes.find(({ from }) => from === host)?.to ?? host;
  const moved = active.map(({ point: _point, ...schedule }) => {
    const host = nextOf(schedule.host);
    // A point belongs to a host's replica, and does not move with the schedule.
    const point = known.find((each) => each.host === host)?.point;
    return { ...schedule, host, ...(point && { point }) };
  });
  const ended = known
    .filter(({ host }) => host !== move.to && moved.every((each) => each.host !== host))
    .map(({ everyMs: _everyMs, ...schedule }) => schedule);
  return {
    schedules: [...moved, ...ended],
    choices: choices.map((choice) => ({ ...choice, host: nextOf(choice.host) })),
    changes,
  };
}

function changesOf(choices: readonly Choice[], move: Move): ScheduleChange[] {
  const changes = returning(choices, move).map(({ host, chosen }) => ({ from: host, to: chosen }));
  const isDisplaced =
    choices.some(({ host }) => host === move.to) && changes.every(({ from }) => from !== move.to);
  if (!isDisplaced) return changes;
  // The former owner stands in. If another schedule returns to that host, it has freed one.
  const standIns = [move.from, ...changes.map(({ from }) => from)];
  return [
    ...changes,
    { from: move.to, to: standIns.find((host) => changes.every(({ to }) => to !== host))! },
  ];
}

/** Returns the schedules that go back to their chosen hosts, because the VM comes home or to their stand-in. */
function returning(choices: readonly Choice[], { to, gone }: Move): Choice[] {
  const going = choices
    .filter(({ host, home }) => home === to || host === to)
    .filter(({ host, chosen }) => chosen !== host && chosen !== to && !gone.includes(chosen))
    .filter(({ chosen }, index, all) => all.findIndex((each) => each.chosen === chosen) === index);
  // A host has one schedule. So a schedule stays if its chosen host has one that stays.
  const isBlocked = ({ chosen }: Choice): boolean =>
    choices.some((other) => other.host === chosen && !going.includes(other));
  while (going.some(isBlocked)) going.splice(going.findIndex(isBlocked), 1);
  return going;
}
