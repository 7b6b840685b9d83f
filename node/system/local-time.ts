/** Times by this host's time zone. */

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
