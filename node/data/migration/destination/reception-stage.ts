/**
 * Predicates on the state of an incoming migration: whether it is over, whether it uses this host now, and whether its
 * guest is frozen.
 */

import type { DestinationState } from "../../../../protocol/destination.ts";

/** True if the migration does nothing on this host: it has ended, or its first message has not come yet. */
export function isOver(state: DestinationState): boolean {
  return hasEnded(state) || state.phase === "idle";
}

export function hasEnded({ phase }: DestinationState): boolean {
  return phase === "completed" || phase === "aborted";
}

/**
 * True while the source is connected. Only such migrations count towards the limit of VMs that are received at once.
 */
export function isWorkedOn(state: DestinationState): boolean {
  switch (state.phase) {
    case "examining":
    case "resuming":
      return state.isAttached;
    case "receiving":
      return state.reception.link !== "lost";
    case "loading":
      return true;
    case "prepared":
      return state.reception !== undefined && state.reception.link !== "lost";
    case "post-copy":
      return state.link !== "lost";
    default:
      return false;
  }
}

/** True while the guest is frozen at its source and waits for this host to run it. */
export function isFrozenElsewhere(state: DestinationState): boolean {
  const { phase } = state;
  return isWorkedOn(state) && (phase === "loading" || phase === "prepared" || phase === "resuming");
}
