/**
 * Schema of a map of a virtual disk: which generation last wrote each part of it. (A VM's generation grows by one with
 * each move between hosts.)
 */

import { z } from "zod";
import { Bytes, GenerationNumber, Seen, Time } from "./values.ts";

const Drawn = {
  bytes: Bytes.describe("in the asked part of the disk"),
  cells: z
    .base64()
    .describe(
      "one byte for each cell: 0 for none of its blocks, 255 for all n of them, else 1 + 254 · log(blocks) / log(n)",
    ),
};

export const VbdMap = z.strictObject({
  vbd: z.string(),
  sizeBytes: Bytes,
  from: Bytes,
  to: Bytes,
  cellBytes: Bytes,
  lanes: z
    .array(
      z.strictObject({
        first: GenerationNumber,
        last: GenerationNumber,
        open: z.literal(true).describe("the generation that has not ended").exactOptional(),
        hostName: z.string().describe("where the VM was in the lane's one generation").exactOptional(),
        startedAt: Time.exactOptional(),
        ...Drawn,
      }),
    )
    .readonly()
    .describe(
      "newest first; each block counts once, for the generation that wrote it last, so a replica of generation g lacks " +
        "all lanes above g; without a lane of the oldest generations the device cannot tell what was never written",
    ),
  missing: z
    .strictObject(Drawn)
    .describe("what the destination lacks, while the VM migrates")
    .exactOptional(),
  copies: z
    .array(
      z.strictObject({
        hostName: z.string(),
        generation: GenerationNumber,
        lacksBytes: Bytes.describe("in the asked part; absent if the log cannot tell").exactOptional(),
      }),
    )
    .readonly(),
  untrusted: z
    .string()
    .describe("why the blocks written in the open generation are not known; its lane then has every block")
    .exactOptional(),
  ...Seen,
});
export type VbdMap = z.infer<typeof VbdMap>;
