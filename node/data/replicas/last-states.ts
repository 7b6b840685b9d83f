/**
 * Sets states aside before a recovery point would spoil them (POINTS.md §22.8). Above all, this keeps a former owner's
 * last state, or a later state, complete when the VM's host has other disks. That is no rare case: an adoption also
 * takes the VM's settings back to those of an older point.
 */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import { isSameState, preciousOf, type State } from "../../../protocol/points/kept.ts";
import { NodeError } from "../../errors/errors.ts";
import type { CopyStateDeps } from "./copy-state.ts";
import type { KeptPoints } from "./kept-points.ts";
import { type SetAsidePoints, statesOf } from "./set-aside.ts";

type Deps = Pick<CopyStateDeps, "clock"> & { kept: KeptPoints; aside: SetAsidePoints; hostName: string };

const isLast = ({ ownEndUntilMs }: State): boolean => ownEndUntilMs !== undefined;

/**
 * Sets these states aside, and drops them from the replica, where they would keep their names without all their disks.
 * Returns true if the replica is at such a state: the caller then has to drop all its points. Throws PEER_REFUSED.
 */
export async function moveLastStatesAside(deps: Deps, domain: DomainDescription): Promise<boolean> {
  const { kept, aside, clock } = deps;
  const held = await kept.held(domain.id);
  const last = held === undefined ? [] : preciousOf(held, clock.wallMs()).filter(isLast);
  if (last.length === 0) return false;
  const isNewest = last[0] === held?.newest;
  await setAsideBeforePoint(deps, domain, isNewest ? undefined : isLast);
  // Nothing is set aside if the states cannot be read, because files of the replica are missing.
  const saved = (await aside.shelves(domain.id)).flatMap((shelf) => statesOf(shelf.held));
  if (!last.every((state) => saved.some((each) => isSameState(each, state)))) return false;
  // A state that stayed for its reader would hide the complete one that was set aside.
  if (!isNewest) await kept.prune(domain.id, { isGivenUp: isLast, endsReaders: true });
  return isNewest;
}

/** Sets aside the states that `only` selects, by default all that are wanted. Throws PEER_REFUSED. */
export function setAsideBeforePoint(
  deps: Deps,
  domain: DomainDescription,
  only?: (state: State) => boolean,
): Promise<void> {
  // Keep the points that were set aside last, too. A libvirt snapshot and its commit each change the disks, and the
  // user needs the points from before both.
  return orRefusePoint(
    deps,
    domain,
    deps.aside.add(domain.id, { sparesNewest: true, ...(only && { only }) }),
  );
}

/** Throws PEER_REFUSED if a path of the replica leads to other data, and its other files are a last state. */
export function refuseForeignLastState(deps: Deps, domain: DomainDescription): Promise<void> {
  return orRefusePoint(deps, domain, deps.aside.refuseToForget(domain.id));
}

/** Turns POINTS_KEPT, whose remedy is for a migration, into the refusal of a point. */
async function orRefusePoint(
  { kept, clock, hostName: host }: Deps,
  { id, name }: DomainDescription,
  step: Promise<unknown>,
): Promise<void> {
  try {
    await step;
  } catch (error) {
    if (!(error instanceof NodeError) || error.code !== "POINTS_KEPT") throw error;
    const { what, reason: why, missing } = error.detail as { what: string; reason: string; missing?: string };
    const held = await kept.held(id);
    const giveUp =
      held !== undefined && preciousOf(held, clock.wallMs()).some(isLast)
        ? `give that up with ${toType`sojourn purge ${name}`} there`
        : `delete the older points with ${toType`sojourn protect ${name} --on ${host} --keep 1`}`;
    const reason =
      missing === undefined
        ? `the VM has other disks now, and this host cannot set aside ${what}: ${why}; free some space there, or ${giveUp}`
        : `the point would overwrite what is left of ${what}: ${why}; put that file back, or ${giveUp}`;
    throw new NodeError("PEER_REFUSED", { host, reason });
  }
}
