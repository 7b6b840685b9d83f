/** Schemas of the checks of stored copies (CHECKS.md). */

import { z } from "zod";
import { Bytes, Time } from "./values.ts";

const Text = z.string().max(4096);

/** A finding lists at most this many ranges, so that it stays short. */
export const RANGES_MAX = 16;
export const FINDINGS_MAX = 256;
export const NOTES_MAX = 16;

export const Finding = z.strictObject({
  kind: z
    .enum(["mended", "damaged", "conflict", "live-damaged", "sums-renewed"])
    .describe(
      "`mended`: it was damaged, and is sound again; `damaged`: it could not be mended; `conflict`: the VM's disk differs from this copy, although no write was tracked; `live-damaged`: the VM's disk differs from its own checksums; `sums-renewed`: checksums were damaged, or the VM's disk has the same damage",
    ),
  disk: Text.describe("the name of the disk or file").exactOptional(),
  point: Text.describe("only for an older recovery point").exactOptional(),
  bytes: Bytes.describe("how much is affected; 0 if that is not known"),
  ranges: z
    .array(z.strictObject({ offset: Bytes, length: Bytes }))
    .max(RANGES_MAX)
    .readonly()
    .describe("the first affected ranges, in bytes of the disk's file"),
  isUnverified: z
    .literal(true)
    .describe("for a conflict: no checksum shows that the copy's side is sound")
    .exactOptional(),
  reason: Text.exactOptional(),
});
export type Finding = z.infer<typeof Finding>;

/** One stored copy of a VM on one host, and what its last check has found. */
export const CopyCheck = z.strictObject({
  domain: Text,
  name: Text,
  hostName: Text,
  kind: z
    .enum(["replica", "old-copy", "set-aside", "replaced", "layer", "live"])
    .describe(
      "`replica` includes its older points; `layer`: a base image, CD or kernel; `live`: the VM's disks",
    ),
  label: Text.describe("tells several copies of one kind apart").exactOptional(),
  verdict: z
    .enum(["sound", "mended", "damaged", "conflict", "not-checked"])
    .describe("the worst finding; `conflict` also stands for `live-damaged`, and is urgent"),
  checkedAt: Time.describe("when the last complete check ended").exactOptional(),
  readBytes: Bytes.describe("the data that was read").exactOptional(),
  comparedBytes: Bytes.describe("the data that was also compared with the VM's disks").exactOptional(),
  unknownBytes: Bytes.describe("how much has no checksums yet").exactOptional(),
  findings: z.array(Finding).max(FINDINGS_MAX).readonly(),
  problem: Text.describe("why the last attempt was incomplete").exactOptional(),
  notes: z.array(Text).max(NOTES_MAX).readonly().describe("what the check could not prove").exactOptional(),
});
export type CopyCheck = z.infer<typeof CopyCheck>;

export const CheckReport = z.strictObject({
  domain: z.string(),
  name: z.string(),
  ok: z.boolean().describe("true if every copy was checked, and is sound now"),
  isComplete: z.boolean().describe("false if a copy has a `problem`, or `notes` on what could not be proved"),
  copies: z.array(CopyCheck).readonly(),
});
export type CheckReport = z.infer<typeof CheckReport>;

export const CheckProgress = z.strictObject({
  doneBytes: Bytes,
  totalBytes: Bytes,
  waitsForPoint: z
    .literal(true)
    .optional()
    .describe("a replica or its checksums must be written to, and a recovery point is still arriving there"),
});
export type CheckProgress = z.infer<typeof CheckProgress>;

export const Resolution = z
  .enum(["put-back", "put-back-unverified", "accept"])
  .describe(
    "`put-back`: write the blocks that were kept aside to the VM's disks; `put-back-unverified`: also those that may be damaged, and over blocks that match their checksums; `accept`: accept the disks as they are",
  );
export type Resolution = z.infer<typeof Resolution>;

export const ResolvedConflicts = z.strictObject({
  domain: z.string(),
  name: z.string(),
  resolvedBytes: Bytes.describe("what was put back, or accepted as the VM has it"),
  overwrittenBytes: Bytes.describe("what the guest has overwritten since the check, and stays as it is"),
  unverifiedBytes: Bytes.describe("what was not put back because it may be damaged, and stays in conflict"),
  unheard: z.array(z.string()).readonly().describe("the hosts that did not answer, and keep their conflicts"),
});
export type ResolvedConflicts = z.infer<typeof ResolvedConflicts>;
