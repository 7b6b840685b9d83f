/** Judges a maintenance run by the morning after: the VM has its former host, state, schedules and recovery points. */

import type { DomainRow, Protection } from "../../../node/contract/api.ts";
import { Fault } from "./fault.ts";

/** `kept`: the times of each host's recovery points, the newest first. */
export type Found = Pick<DomainRow, "hostName" | "state"> & {
  protection: readonly Pick<Protection, "everySeconds" | "keep" | "point">[];
  hasFailover: boolean;
  kept: ReadonlyMap<string, readonly string[]>;
};

/** Throws if the morning lacks something of the evening. */
export function checkMorning(evening: Found, morning: Found): void {
  const differs = (what: (found: Found) => string): string | undefined =>
    what(evening) === what(morning) ? undefined : `${what(morning)} after the run, and not ${what(evening)}`;
  const place = differs(({ state, hostName }) => `${state} on ${hostName}`);
  if (place !== undefined) throw new Fault("not-done", `the VM is ${place}`);
  const terms = differs(termsOf);
  if (terms !== undefined) throw new Fault("not-done", `the VM has ${terms}`);
  const withPoint = ({ protection }: Found): number => protection.filter(({ point }) => point).length;
  if (withPoint(morning) < withPoint(evening))
    throw new Fault("no-point", "a replica has no recovery point after the run");
  const keep = Math.min(...evening.protection.map((each) => each.keep ?? 1));
  // A host's newest point may become the live disk. An older one may only make room for newer ones.
  for (const [host, [, ...older]] of evening.kept) {
    const left = morning.kept.get(host) ?? [];
    const lost = older.find((at) => !left.includes(at));
    if (lost !== undefined && left.length < keep)
      throw new Fault("point-lost", `${host} has lost its point of ${lost} in the run, and keeps [${left}]`);
  }
}

/** Leaves out the hosts: a stand-in may give its schedule back on the way. The week's model checks those. */
function termsOf({ protection, hasFailover }: Found): string {
  const schedules = protection.map(({ everySeconds, keep = 1 }) => `${keep} kept, every ${everySeconds} s`);
  return `the schedules [${schedules.toSorted().join("; ")}]${hasFailover ? " with failover" : ""}`;
}
