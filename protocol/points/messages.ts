/**
 * The replication messages, by which a VM's host brings a replica to a new recovery point (POINTS.md §22). A recovery
 * point is a crash-consistent snapshot of all disks of a running VM. Most messages are those of a migration, with the
 * same bytes.
 */

import type { BlockBitmap } from "../block-bitmap.ts";
import type { DestinationMessage, Point, SourceMessage, VbdIndex } from "../messages.ts";
import type { BlockRun } from "../units.ts";

export type { Point };

/** The longest run in a `hole` message: 1 GiB. */
export const HOLE_BLOCKS_MAX = 1 << 18;

export type PointSenderMessage =
  /** Messages shared with migrations. In `begin`, the field `migration` is only the id of this session. */
  | Extract<
      SourceMessage,
      { type: "begin" | "ask-hashes" | "blocks" | "packed" | "schedules" | "choices" | "exported" }
    >
  /** These blocks are all zero. Like `blocks`, but for a long run; only for a host with the ability `holes`. */
  | { type: "hole"; ticket: number; vbd: VbdIndex; run: BlockRun }
  /** Says that the guest's file systems were frozen when the snapshot was taken. Sent before the message `point`. */
  | { type: "frozen" }
  /** Another program has written to the VM's disks since this point or an earlier one, so the replica may be newer. */
  | ({ type: "set-back" } & Pick<Point, "generation" | "number">)
  /** All blocks of the recovery point were sent and acknowledged. The replica is now at this point. */
  | ({ type: "point" } & Point);

export type PointKeeperMessage =
  /**
   * Messages shared with migrations. In `accept`, the field `session` names the replica's state (§22.2), so that the
   * sender notices if another host or program has changed the replica.
   */
  | Extract<
      DestinationMessage,
      { type: "accept" | "abilities" | "refuse" | "hashes" | "stored" | "stored-batch" | "failed" }
    >
  /**
   * Sent before `accept`: the replica equals the recovery point `since`, except perhaps in `blocks`.
   * `isTight` is true if `blocks` has only blocks that were written after that point.
   */
  | { type: "own-blocks"; since: Point; isTight: boolean; blocks: readonly BlockBitmap[] }
  /** The recovery point is durable, and the VM can be started from it. */
  | { type: "whole" };

export function nameOfPoint({ generation, number }: Pick<Point, "generation" | "number">): string {
  return `${generation}.${number}`;
}

/**
 * Returns the name of the replica's state after `point` has arrived completely. Both hosts compute this name. If the
 * VM's host was restored from a backup, the names differ, and it compares the replica by hashes.
 */
export function stateAt(state: string, point: Pick<Point, "generation" | "number">): string {
  return `${state.split("@")[0]}@${nameOfPoint(point)}`;
}
