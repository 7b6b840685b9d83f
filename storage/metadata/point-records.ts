/**
 * The schemas of records about a replica's older recovery points, and about the replication schedules that travel with
 * a VM.
 */
import { z } from "zod";
import { KEEP_MAX, SCHEDULES_MAX, VBDS_MAX } from "../../protocol/limits.ts";
import { PointName, ReplicationRecord, VbdRecord } from "./records.ts";

const Id = ReplicationRecord.shape.domain;
const Keep = z.int().min(1).max(KEEP_MAX);

/** A state that a replica has, or can roll back to: a recovery point, or the end of a generation. */
export const HeldState = z.strictObject({
  /** The last generation that is complete in this state; 0 if there is none. */
  generation: z.int().min(0),
  point: z.exactOptional(PointName),
  atMs: z.number().min(0),
  /** The guest's file systems were frozen when the recovery point was taken. */
  isFrozen: z.exactOptional(z.literal(true)),
  /**
   * The state is kept until this time, regardless of `keep`. Set if this host wrote the state as owner before another
   * host adopted the VM, or if `isLaterState` is set.
   */
  ownEndUntilMs: z.exactOptional(z.number().min(0)),
  /**
   * Set if the VM's host has lost this recovery point: it went back to an earlier state, as after a restore from a
   * backup.
   */
  isLaterState: z.exactOptional(z.literal(true)),
  /**
   * Set if another program wrote to the replica while it had this state, so the state includes that program's changes.
   */
  isChanged: z.exactOptional(z.literal(true)),
});
export type HeldState = z.infer<typeof HeldState>;

export const OlderState = HeldState.extend({
  /** The file name suffix of the undo logs that lead from the next newer state to this one. */
  undo: Id,
  /** For each disk with an undo log: how many blocks the log had when this was stored. A log with fewer is damaged. */
  logs: z.array(z.strictObject({ vbd: z.string(), blocks: z.int().min(0) })).max(VBDS_MAX),
});
export type OlderState = z.infer<typeof OlderState>;

/**
 * The present state of this host's replica of a VM, and the older states that it can roll back to. Valid only while
 * `newest` equals `whole` in the replica's PointRecord.
 */
export const KeptPointsRecord = z.strictObject({
  domain: Id,
  /** How many states the VM's host wants kept, the newest one included. */
  keep: Keep,
  newest: HeldState,
  /** The newest first. */
  older: z.array(OlderState),
  /**
   * Set if `newest` is this host's last state as the VM's owner. Lists the blocks in which that state may differ from
   * `since`, a recovery point that this host had sent to another host.
   */
  ownBlocks: z.exactOptional(
    z.strictObject({
      since: PointName,
      /**
       * True if the blocks are only those written after `since`; false if they are all blocks written in that generation.
       */
      isTight: z.boolean(),
      /** An encoded bitmap for each disk. */
      blocks: z.array(z.strictObject({ blockCount: z.int().min(0), bitmap: z.base64() })).max(VBDS_MAX),
    }),
  ),
});
export type KeptPointsRecord = z.infer<typeof KeptPointsRecord>;

/**
 * A VM's replication schedules, as set by its owner in `generation`. The next owner continues them. On the owner
 * itself, hosts and intervals come from the ReplicationRecords, and the other settings from this record.
 */
export const TermsRecord = z.strictObject({
  domain: Id,
  owner: Id,
  generation: z.int().min(0),
  schedules: z
    .array(
      ReplicationRecord.omit({ domain: true, state: true }).extend({
        keep: z.exactOptional(Keep),
        quiesce: z.exactOptional(z.literal(true)),
      }),
    )
    .max(SCHEDULES_MAX),
  /** The highest number that this host has given to a recovery point. Stored before the point is sent. */
  number: z.exactOptional(z.int().min(1)),
  /** Set if this host adopted the VM: `generation` began from the recovery point `point`, sent by `source`. */
  origin: z.exactOptional(z.strictObject({ generation: z.int().min(1), source: Id, point: PointName })),
  /**
   * The recovery points that other hosts got while the VM was off. They stay up to date, and no new point is needed, as
   * long as the VM's files still match `identities` and its description matches `described`.
   */
  rest: z.exactOptional(
    z.strictObject({
      identities: z.array(VbdRecord.shape.identity.unwrap()).max(VBDS_MAX),
      /** A digest of the VM's description. */
      described: Id,
      points: z.array(z.strictObject({ host: Id, point: PointName })).max(SCHEDULES_MAX),
    }),
  ),
});
export type TermsRecord = z.infer<typeof TermsRecord>;
