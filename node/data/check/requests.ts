/** The requests that hosts send each other for checks, and their answers (CHECKS.md). Each is one frame of JSON. */

import { z } from "zod";
import { BLOCK_COUNT_MAX, NAME_LENGTH_MAX } from "../../../protocol/limits.ts";
import { PointName } from "../../../storage/metadata/records.ts";
import { CheckProgress, CopyCheck, Finding } from "../../contract/schemas/checks.ts";
import { REGION_BLOCKS, SLICE_BLOCKS_MAX, SLICE_REGIONS_MAX } from "./slice.ts";

export const CHECK_PROTOCOL = "/sojourn/check/1.0.0";
/** Carries `doubt` and `doubts`. */
export const DOUBTS_PROTOCOL = "/sojourn/doubts/1.0.0";

/** A frame has the contents of at most this many blocks. */
export const CONTENTS_MAX = 128;
/** A frame names at most this many blocks. */
export const NAMED_BLOCKS_MAX = 4096;
/** A VM has at most this many doubts, which fit into a frame. A check keeps the bytes of further blocks all the same. */
export const DOUBTS_MAX = 4096;

const domain = z.uuid();
const disk = z.string().max(NAME_LENGTH_MAX);
const Block = z.int().min(0).max(BLOCK_COUNT_MAX);
const RegionStart = Block.multipleOf(REGION_BLOCKS);
const Sum = z.uint32();
const Text = z.string().max(1000);
const Hosts = z.array(Text).max(1024).readonly();
const Nothing = z.object({});
/** The generation in which the asking host owns the VM. It has to prove that, unless the other host knows it. */
const generation = z.int().min(0).optional();

const Slice = z
  .object({
    start: RegionStart,
    count: z.int().min(1).max(SLICE_BLOCKS_MAX),
    regions: z.array(z.tuple([RegionStart, z.base64().max(6 * REGION_BLOCKS)])).max(SLICE_REGIONS_MAX),
  })
  .refine(({ start, regions }) => regions.every(([first]) => first >= start));

/** A live block that differs from a copy. */
const LiveBlock = z.object({
  block: Block,
  sum: Sum,
  /** The block cannot be read, or the live disk's own stored sum agrees with the copy. */
  isLiveDamaged: z.boolean(),
  /** The block matches the sum that it got on arrival. */
  isProven: z.boolean(),
});
export type LiveBlock = z.infer<typeof LiveBlock>;

/** Two versions of a block, by their sums. `otherSum` is that of a copy, or the live block's stored one; 0 if unknown. */
export const Doubt = z.object({
  disk,
  block: Block,
  liveSum: Sum,
  otherSum: Sum,
  kind: z.enum(["conflict", "live-damaged", "unverified"]),
  /** The live side had no proof. It gets none by arriving on another host. */
  isUnproven: z.boolean().optional(),
  /** A host has kept the other side's bytes aside, for `--put-back`. */
  isKept: z.boolean().optional(),
  /** The last generation in which the live disk was seen with `liveSum`. */
  generation,
});
export type Doubt = z.infer<typeof Doubt>;

const Doubts = z.array(Doubt).max(DOUBTS_MAX).readonly();

/** A later version may add fields. */
const ToldCheck = z.object({ ...CopyCheck.shape, findings: z.array(z.object(Finding.shape)).readonly() });

export const REQUESTS = {
  /** Asks the VM's host which hosts have copies, and which get recovery points. */
  holders: { params: z.object({ domain }), answer: z.object({ hosts: Hosts, scheduled: Hosts.optional() }) },
  /** Begins a check of the VM's copies on the asked host, or joins one that another caller waits for. */
  begin: { params: z.object({ domain }), answer: z.object({ run: z.uuid().optional() }) },
  /** Waits a moment for the end of that check. `copies` is absent until then. */
  follow: {
    params: z.object({ domain, run: z.uuid() }),
    answer: z.object({ ...CheckProgress.shape, copies: z.array(ToldCheck).optional() }),
  },
  /** Asks the VM's host to compare a slice of a copy with the live disk. */
  compare: {
    params: z.object({
      domain,
      disk,
      /** The state that the copy holds: the recovery point `point`, or else the end of `generation`. */
      state: z.object({ generation: z.int().min(0), point: PointName.optional() }),
      slice: Slice,
      regionsMax: z
        .int()
        .min(1)
        .max(2 * SLICE_REGIONS_MAX),
    }),
    answer: z.union([
      /** `isPassing`: the failure is temporary. A retry may succeed, perhaps at a newer recovery point. */
      z.object({ reason: Text, isPassing: z.boolean() }),
      z.object({
        /** How many blocks from the slice's start this answer covers. */
        count: z.int().min(1),
        readBytes: z.int().min(0),
        /** An encoded bitmap of the blocks that were skipped because the VM has written them since the copy's state. */
        written: z.base64(),
        differing: z.array(LiveBlock),
      }),
    ]),
  },
  /** Reports doubts to the VM's host. */
  doubt: { params: z.object({ domain, doubts: Doubts }), answer: Nothing },
  /** The VM's host tells all open doubts. */
  doubts: { params: z.object({ domain, generation, doubts: Doubts }), answer: Nothing },
  /** Asks for the contents of blocks that have these sums. */
  blocks: {
    params: z.object({ domain, generation, disk, wanted: z.array(z.tuple([Block, Sum])).max(CONTENTS_MAX) }),
    answer: z.object({ found: z.array(z.tuple([Block, z.base64()])).max(CONTENTS_MAX) }),
  },
  /** The VM's host asks for the next file of blocks in conflict, and says which one it has dealt with. */
  conflict: {
    params: z.object({
      domain,
      generation,
      resolved: Text.optional(),
      /** The file `resolved` was only skipped, and its conflict stays open. */
      stays: z.boolean().optional(),
      how: z.enum(["put-back", "accept"]),
    }),
    answer: z.object({ next: z.object({ name: Text, contents: z.base64() }).optional() }),
  },
};

export type RequestType = keyof typeof REQUESTS;
export type Params<Type extends RequestType> = z.infer<(typeof REQUESTS)[Type]["params"]>;
export type Answer<Type extends RequestType> = z.infer<(typeof REQUESTS)[Type]["answer"]>;
export type Answers = {
  [Type in RequestType]: (params: Params<Type>, peer: string) => Promise<Answer<Type>>;
};
