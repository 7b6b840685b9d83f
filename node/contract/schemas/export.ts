/** Schemas of offline seeding, in which a replica travels in a file. */

import { z } from "zod";
import { Bytes, GenerationNumber, Time } from "./values.ts";

const carried = {
  domain: z.string(),
  name: z.string(),
  generation: GenerationNumber,
};
const at = Time.describe("the instant at which the disks were as the file has them");

export const Exported = z.strictObject({
  ...carried,
  at,
  dataBytes: Bytes.describe("the blocks of the disks that are not zero"),
  isFrozen: z.boolean().describe("whether the guest's file systems were frozen at that instant"),
  warning: z
    .string()
    .describe("what the file lacks of the VM's disks or settings, or has in doubt")
    .exactOptional(),
  notFrozen: z.string().describe("why those of a running guest were not").exactOptional(),
});
export type Exported = z.infer<typeof Exported>;

export const Imported = z.strictObject({
  ...carried,
  at: at.exactOptional(),
  sourceName: z.string().describe("the host that has exported the VM"),
  hostName: z.string().describe("this host"),
  isWhole: z
    .boolean()
    .describe("false if a damaged file was salvaged: the replica needs the rest over the network"),
  writtenBytes: Bytes.describe("the data that this host's replica lacked"),
});
export type Imported = z.infer<typeof Imported>;

export const FileSocket = z.strictObject({
  socket: z.string().describe("where the caller has to offer the file, as `sojourn export` and `import` do"),
});
