/** Times by this host's time zone. */

import type { Calendar } from "../../protocol/backup-schedule.ts";

/** Returns the time whose date and hour in UTC are this time's local ones. */
export function localMsOf(atMs: number): number {
  return atMs - new Date(atMs).getTimezoneOffset() * 60_000;
}

/** Returns a text such as `2027-01-05 02:00:03`. */
export function localText(time: string): string {
  return new Date(localMsOf(Date.parse(time))).toISOString().slice(0, 19).replace("T", " ");
}

/** Lists the states of a backup folder, as `restore --point` takes them. */
export function statesText(states: readonly { point: string; takenAt: string }[]): string {
  return states.map(({ point, takenAt }) => `${localText(takenAt)} (${point})`).join(", ");
}

/** When the clocks change, a time that is skipped means the hour after it, and one that comes twice means the first. */
export const LOCAL_CALENDAR: Calendar = {
  timeAt(atMs, days, timeOfDay) {
    const day = new Date(atMs);
    const [hours, minutes] = timeOfDay.split(":").map(Number);
    return new Date(day.getFullYear(), day.getMonth(), day.getDate() + days, hours, minutes).getTime();
  },
};
