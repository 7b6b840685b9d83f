/** Judges a turn by the state that its VMs have reached, whatever the actions have reported. */

import { toType } from "../../../protocol/command-text.ts";
import type { Objection } from "../../../protocol/maintain/records.ts";
import type { DomainRow } from "../../contract/api.ts";
import { named } from "../words.ts";
import type { Found } from "./turn-vms.ts";

export type Reached = {
  self: string;
  hostName: string;
  rows: readonly DomainRow[];
  /** Whether an operator has let the VM stay on the host that has it now. */
  isReleased(row: DomainRow): boolean;
};

/** Returns an obstacle for each VM that is not as it was found; only a note if that is somebody's wish. */
export function differencesFrom(
  { domains, running = [] }: Pick<Found, "domains" | "running">,
  reached: Reached,
): Objection[] {
  const [found, ran] = [new Set(domains), new Set(running)];
  return reached.rows
    .filter(({ id, state }) => found.has(id) && state !== "gone")
    .flatMap((row) => differenceOf(row, ran.has(row.id), reached) ?? []);
}

/** Returns a note if the VM is replicated to fewer hosts than before. An operator may have ended that on purpose. */
export function lostReplicas(
  name: string,
  { before, now }: Record<"before" | "now", readonly string[]>,
): Objection[] {
  if (now.length >= before.length) return [];
  const lost = before.filter((host) => !now.includes(host));
  return [{ verdict: "note", says: `${name} is no longer replicated to ${named(lost)}` }];
}

function differenceOf(
  row: DomainRow,
  wasRunning: boolean,
  { self, hostName, isReleased }: Reached,
): Objection | undefined {
  const { name, state, host, hostName: there } = row;
  const start = toType`sojourn start ${name}`;
  if (host !== self) {
    if (isReleased(row))
      return { verdict: "note", says: `${name} stays on ${there}, as an operator has decided` };
    const remedy = `type ${toType`sojourn migrate ${name} ${hostName}`} on ${there}`;
    return { verdict: "refuse", says: `${name} is still on ${there}`, remedy };
  }
  if (state === "running" || (state === "suspended" && !wasRunning)) return undefined;
  if (state === "shutoff") return { verdict: "note", says: `${name} was shut down meanwhile, and stays off` };
  if (state === "crashed")
    return { verdict: "refuse", says: `${name} has crashed`, remedy: `${start} boots it` };
  if (state === "suspended")
    return {
      verdict: "refuse",
      says: `${name} ran before, and is paused now`,
      remedy: `${start} resumes it`,
    };
  const remedy = `${toType`sojourn show ${name}`} says more`;
  return { verdict: "wait", says: `it is not known yet whether ${name} runs`, remedy };
}
