/**
 * The messages by which a domain's host brings another host's copy to a new point (POINTS.md §22). A point is the state
 * of all vbds of a running domain at one instant. Most messages are those of a migration, with the same octets.
 */

import type { BlockBitmap } from "../block-bitmap.ts";
import type { DestinationMessage, Point, SourceMessage } from "../messages.ts";

export type { Point };

export type PointSenderMessage =
  /**
   * `begin` names the domain; its `migration` is an id of this session alone. `packed` and `packed-next` are not used in
   * the other direction.
   */
  | Extract<SourceMessage, { type: "begin" | "ask-hashes" | "blocks" | "packed" | "schedules" }>
  /** Before `point`: the guest's file systems were frozen when the point was taken. */
  | { type: "frozen" }
  /** All blocks of the point were sent, and are acknowledged. The copy becomes this point. */
  | ({ type: "point" } & Point);

export type PointKeeperMessage =
  /** `session` of `accept` names the state of the copy (§22.2): the name shows whether another host or program has changed it. */
  | Extract<DestinationMessage, { type: "accept" | "abilities" | "refuse" | "hashes" | "stored" | "failed" }>
  /**
   * Before `accept`, from a former owner: its copy differs from the point `since` in these blocks at most. `isTight`: they
   * were all written after that point.
   */
  | { type: "own-blocks"; since: Point; isTight: boolean; blocks: readonly BlockBitmap[] }
  /** The point is durable, and the copy can be started from it. */
  | { type: "whole" };

export function nameOfPoint({ generation, number }: Pick<Point, "generation" | "number">): string {
  return `${generation}.${number}`;
}

/**
 * Returns what the copy's state is called once the copy is whole at this point. Both hosts call it that. So if the
 * domain's host was set back to a backup, it knows an older name, and compares the copy.
 */
export function stateAt(state: string, point: Pick<Point, "generation" | "number">): string {
  return `${state.split("@")[0]}@${nameOfPoint(point)}`;
}
