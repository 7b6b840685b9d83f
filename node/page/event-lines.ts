/**
 * Turns events into lines for people. Leaves out events that a later one makes unnecessary, and shows the emptying of
 * a host (a drain) as one line.
 */

import type { Happening } from "../contract/schemas/records.ts";
import { clock } from "./words.ts";

/** One line of the history. If it stands for several events, `began` is the time of the first. */
export type Line = Omit<Happening, "kind"> & { began?: string };

const NAMES_MAX = 5;
/** If VMs leave a host with at most this time between them, they count as one drain. */
const GAP_MS = 10 * 60_000;
const DRAIN_MIN = 3;

/**
 * Leaves out two kinds of events about a completed migration: that it began, and that the VM is now on another host.
 * The event about its end says both.
 */
export function outcomes(items: readonly Happening[]): readonly Happening[] {
  const ended = new Set<string>();
  const moved = new Set<string>();
  return items.filter(({ kind, migration, domainId = "", from, isWrong }) => {
    if (kind === "migration" && migration !== undefined) {
      if (ended.has(migration)) return false;
      ended.add(migration);
      moved.add(domainId);
      return true;
    }
    return isWrong || from === undefined || !moved.delete(domainId);
  });
}

/** Replaces the events of a drain by one line. `items` must be sorted with the newest first, and so is the result. */
export function drainsAsOne(items: readonly Happening[]): Line[] {
  const groups: Happening[][] = [];
  for (const event of items) {
    const last = groups.at(-1)?.at(-1);
    if (last !== undefined && isSameDrain(last, event)) groups.at(-1)!.push(event);
    else groups.push([event]);
  }
  return groups.flatMap((events): Line[] => (events.length < DRAIN_MIN ? events : [lineOf(events)]));
}

function lineOf(events: readonly Happening[]): Line {
  const [newest, oldest] = [events[0]!, events.at(-1)!];
  const { number, at, from: host = "" } = newest;
  const names = events.map(({ domain }) => domain).reverse();
  const shown = names.slice(0, names.length > NAMES_MAX ? NAMES_MAX - 1 : NAMES_MAX);
  const more = names.length - shown.length;
  const named = `${shown.join(", ")}${more > 0 ? ` and ${more} more` : ""}`;
  return {
    number,
    at,
    host,
    isWrong: false,
    began: clock(oldest.at),
    says: `${names.length} VMs moved away from ${host}: ${named}`,
  };
}

function isSameDrain(newer: Happening, older: Happening): boolean {
  const isMove = ({ from, host, isWrong }: Happening): boolean =>
    !isWrong && from !== undefined && from !== host;
  return (
    isMove(newer) &&
    isMove(older) &&
    newer.from === older.from &&
    Date.parse(newer.at) - Date.parse(older.at) < GAP_MS
  );
}
