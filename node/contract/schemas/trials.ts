/** Schemas of backups and test boots. Both read a VM's disks from a snapshot or a recovery point. */

import { z } from "zod";
import { Count, Time } from "./values.ts";

const ReadPoint = z.strictObject({
  domain: z.string(),
  name: z.string(),
  point: z.string().describe("the name of the instant that is read"),
  takenAt: Time,
});

export const Backup = z.strictObject({
  ...ReadPoint.shape,
  source: z.enum(["copy", "running", "off"]).describe("this host's replica, or its own VM"),
  since: z.string().describe("the earlier point; if absent, every block counts as changed").exactOptional(),
  whyWhole: z.string().describe("why the changes since the earlier point are not known").exactOptional(),
  isFrozen: z
    .boolean()
    .describe("whether the guest's file systems were frozen; absent if the VM is off")
    .exactOptional(),
  notFrozen: z.string().describe("why those of a running guest were not").exactOptional(),
  generation: Count.describe("the generation in which the point was taken").exactOptional(),
  isCurrent: z
    .boolean()
    .describe("true if the disks were so when the backup began, as those of a VM that is off since `takenAt`")
    .exactOptional(),
  setbacks: z
    .array(
      z.strictObject({
        generation: Count.describe("the generation that began with it"),
        fromGeneration: Count.describe("the generation of the state from which the VM went on"),
        fromAt: z
          .string()
          .describe("that state's time; absent for the end of its generation")
          .exactOptional(),
      }),
    )
    .readonly()
    .describe("the adoptions, known or possible, by which the VM has lost the writes after an earlier state")
    .exactOptional(),
  notes: z.array(z.string()).readonly().describe("what the user has to know").exactOptional(),
  doubted: z
    .array(z.strictObject({ disk: z.string(), offset: Count, liveSum: Count, otherSum: Count }))
    .readonly()
    .describe("the blocks in an open conflict, with the checksums of the VM's version and of the other one")
    .exactOptional(),
  reserves: z
    .array(z.strictObject({ device: z.number(), freeBytesMin: Count }))
    .readonly()
    .describe("the space that has to stay free on the file systems that this host's guests write to")
    .exactOptional(),
  settings: z.strictObject({ hypervisor: z.string(), memoryBytes: Count, config: z.string() }),
  socketPath: z.string(),
  vbds: z
    .array(
      z.strictObject({
        name: z.string(),
        format: z.enum(["raw", "qcow2"]),
        sizeBytes: Count,
        changedBytes: Count,
        uri: z.string(),
      }),
    )
    .readonly(),
  layers: z
    .array(
      z.strictObject({
        file: z.string().describe("the name by which an image in the same folder finds it"),
        sha256: z.string(),
        format: z.enum(["raw", "qcow2"]),
        sizeBytes: Count,
        isBase: z.boolean().describe("true for a disk's base image, false for a CD or a kernel"),
        below: z.string().describe("the file name of this base image's own base image").exactOptional(),
        uri: z.string(),
      }),
    )
    .readonly()
    .describe("the VM's base images, CDs and kernels")
    .exactOptional(),
});
export type Backup = z.infer<typeof Backup>;

const BegunTrial = z.strictObject({ ...ReadPoint.shape, hostName: z.string() });

/** An event of a test boot. It is sent when the guest has started, and whenever its console has new text. */
export const TrialNews = z.strictObject({
  ...BegunTrial.shape,
  text: z.string(),
  consoleSocket: z.string().describe("only for a caller on the guest's host").exactOptional(),
});
export type TrialNews = z.infer<typeof TrialNews>;

export const TrialReport = z.strictObject({
  ...BegunTrial.shape,
  hasBooted: z
    .boolean()
    .describe("true if the expected text came; absent if none was expected")
    .exactOptional(),
  reason: z.string().describe("why the test boot is over"),
  seconds: z.number(),
});
export type TrialReport = z.infer<typeof TrialReport>;

/** The schedule and the last result of the test boots of one host's replica of a VM. */
export const TriedCopy = z.strictObject({
  domain: z.string(),
  name: z.string(),
  hostName: z.string(),
  schedule: z
    .strictObject({ everySeconds: z.number(), expect: z.string(), forSeconds: z.number() })
    .exactOptional(),
  last: z
    .strictObject({ at: Time, point: z.string(), hasBooted: z.boolean(), reason: z.string() })
    .exactOptional(),
  problem: z.string().describe("why the test boot that was due could not be made").exactOptional(),
});
export type TriedCopy = z.infer<typeof TriedCopy>;
