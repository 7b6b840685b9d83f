/**
 * Sets states aside before a recovery point would spoil them (POINTS.md §22.8). Above all, this keeps a former owner's
 * last state, or a later state, complete when the VM's host has other disks. That is no rare case: an adoption also
 * takes the VM's settings back to those of an older point.
 */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import { preciousOf, type State } from "../../../protocol/points/kept.ts";
import { NOBODY } from "../../../protocol/recovery.ts";
import type { KeptPointsRecord } from "../../../storage/metadata/point-records.ts";
import { NodeError } from "../../errors/errors.ts";
import type { CopyStateDeps } from "./copy-state.ts";
import type { KeptPoints } from "./kept-points.ts";
import { isPointsKept, type SetAsidePoints } from "./set-aside.ts";

type Deps = Pick<CopyStateDeps, "clock" | "metadata"> & {
  kept: KeptPoints;
  aside: SetAsidePoints;
  hostName: string;
};

const isLast = ({ ownEndUntilMs }: State): boolean => ownEndUntilMs !== undefined;

/** Sets aside the states that the replica would keep beside the next point. Throws PEER_REFUSED. */
export async function setAsideBeforePoint(deps: Deps, domain: DomainDescription): Promise<void> {
  const withNewest = await keepsNewest(deps, domain);
  // Keep the points that were set aside last, too. A libvirt snapshot and its commit each change the disks, and the
  // user needs the points from before both.
  await orRefusePoint(deps, domain, deps.aside.add(domain.id, { sparesNewest: true, withNewest }));
}

/** Whether `setAsideBeforePoint` would set more aside now, because a larger `keep` has become known since. */
export async function isSetAsideDue(deps: Deps, domain: DomainDescription): Promise<boolean> {
  return deps.aside.isNeeded(domain.id, { withNewest: await keepsNewest(deps, domain) });
}

async function keepsNewest({ kept, aside }: Deps, { id }: DomainDescription): Promise<boolean> {
  const held = await kept.held(id);
  return held !== undefined && (await aside.keepOf(held)) > 1;
}

/** Throws PEER_REFUSED if a path of the replica leads to other data, and its other files are a last state. */
export function refuseForeignLastState(deps: Deps, domain: DomainDescription): Promise<void> {
  return orRefusePoint(deps, domain, deps.aside.refuseToForget(domain.id));
}

/** Turns POINTS_KEPT, whose remedy is for a migration, into the refusal of a point. */
async function orRefusePoint(
  { kept, clock, metadata, hostName: host }: Deps,
  { id, name }: DomainDescription,
  step: Promise<unknown>,
): Promise<void> {
  try {
    await step;
  } catch (error) {
    if (!isPointsKept(error)) throw error;
    const { what, reason: why, missing } = error.detail;
    const held = await kept.held(id);
    const isUnowned = (await metadata.domains.get(id))?.owner === NOBODY;
    const giveUp = giveUpText(held, { name, host, nowMs: clock.wallMs(), ...(isUnowned && { unowned: id }) });
    const reason =
      missing === undefined
        ? `the VM has other disks now, and this host cannot set aside ${what}: ${why}; free some space there, or ${giveUp}`
        : `the point would overwrite what is left of ${what}: ${why}; put that file back, or ${giveUp}`;
    throw new NodeError("PEER_REFUSED", { host, reason });
  }
}

/** Says how the operator deletes the states that cannot be set aside. `unowned`: the VM's id, if its owner is not known. */
export function giveUpText(
  held: KeptPointsRecord | undefined,
  { name, host, nowMs, unowned }: { name: string; host: string; nowMs: number; unowned?: string },
): string {
  if (held === undefined || !preciousOf(held, nowMs).some(isLast))
    return `delete the older points with ${toType`sojourn protect ${name} --on ${host} --keep 1`}`;
  const purge = unowned ? toType`sojourn destroy ${unowned} --purge` : toType`sojourn purge ${name}`;
  return `give that up with ${purge} there`;
}
