/**
 * Keeps a former owner's last state, or a later state, complete when the VM's host has other disks (POINTS.md §22.8).
 * That is no rare case: an adoption also takes the VM's settings back to those of an older point.
 */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import { isSameState, preciousOf, type State } from "../../../protocol/points/kept.ts";
import { NodeError } from "../../errors/errors.ts";
import type { RearrangementDeps } from "./rearrangement.ts";
import { statesOf } from "./set-aside.ts";

type Deps = Pick<RearrangementDeps, "kept" | "aside" | "clock" | "hostName">;

const isLast = ({ ownEndUntilMs }: State): boolean => ownEndUntilMs !== undefined;

/**
 * Sets these states aside, and drops them from the replica, where they would keep their names without all their disks.
 * Returns true if the replica is at such a state: the caller then has to drop all its points. Throws PEER_REFUSED.
 */
export async function moveLastStatesAside(
  { kept, aside, clock, hostName: host }: Deps,
  { id, name }: DomainDescription,
): Promise<boolean> {
  const held = await kept.held(id);
  const last = held === undefined ? [] : preciousOf(held, clock.wallMs()).filter(isLast);
  if (last.length === 0) return false;
  const isNewest = last[0] === held?.newest;
  try {
    await aside.add(id, { sparesNewest: true, ...(!isNewest && { only: isLast }) });
  } catch (error) {
    if (!(error instanceof NodeError) || error.code !== "POINTS_KEPT") throw error;
    const { what, reason: why } = error.detail as { what: string; reason: string };
    const remedy = `free some space there, or give that up with ${toType`sojourn purge ${name}`} there`;
    const reason = `the VM has other disks now, and this host cannot set aside ${what}: ${why}; ${remedy}`;
    throw new NodeError("PEER_REFUSED", { host, reason });
  }
  // Nothing is set aside if a file of the replica is missing. The states then stay, with the disks that they still have.
  const saved = (await aside.shelves(id)).flatMap((shelf) => statesOf(shelf.held));
  if (!last.every((state) => saved.some((each) => isSameState(each, state)))) return false;
  if (!isNewest) await kept.prune(id, { isGivenUp: isLast });
  return isNewest;
}
