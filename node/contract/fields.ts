/** The fields that many RPC methods share. `domain` is a VM's id or name; `host` and `to` are a host's id or name. */

import { z } from "zod";
import { NAME_LENGTH_MAX } from "../../protocol/limits.ts";
import { PLAIN_NAME } from "../../protocol/names.ts";
import { conflictIn, IF_BUSY } from "../../protocol/pause-policy.ts";

const PATH_LENGTH_MAX = 4096;

const NAME_RULE = "must begin with a letter or digit, and hold only letters, digits, '.', '_' and '-'";

export const name = z.string().min(1).max(NAME_LENGTH_MAX).regex(PLAIN_NAME, NAME_RULE);
export const reference = z.string().min(1).max(NAME_LENGTH_MAX);
export const path = z
  .string()
  .max(PATH_LENGTH_MAX)
  .startsWith("/", "must be an absolute path")
  .refine((value) => !value.includes("\0"), "must not contain a NUL character");
export const sizeBytes = z.int().min(1);

export const noParams = z.strictObject({});
export const domainParams = z.strictObject({ domain: reference });

/**
 * The VM's expected generation, which grows with each move. The command is refused if it differs, so a repeated request
 * cannot move the VM twice.
 */
export const generation = z.int().min(1).exactOptional();
export const commandParams = z.strictObject({ domain: reference, generation });

/**
 * Allows a command to reach a VM on another host. Without this parameter, it reaches only VMs of the host that is
 * asked.
 */
export const anywhere = z
  .boolean()
  .describe("if another host has the VM, have that host carry this out")
  .exactOptional();
export const travellingParams = z.strictObject({ ...commandParams.shape, anywhere });

const hour = z.int().min(0).max(23);

/**
 * Limits of a migration's speed, each for certain hours of the day. The first limit that applies now is used. If none
 * applies, the speed is not limited.
 */
export const bandwidth = z
  .array(
    z.strictObject({
      bytesPerSecond: z.int().min(1),
      hours: z
        .strictObject({ from: hour, to: hour })
        .describe("by the clock of the VM's host, `to` not included: 22 to 6 is a night")
        .exactOptional(),
    }),
  )
  .max(24);
export type BandwidthRule = z.infer<typeof bandwidth>[number];

export const DAY_MS = 24 * 60 * 60_000;

/** The options for a guest that writes memory faster than the link carries it. */
export const busyOptions = z.strictObject({
  downtimeMaxMs: z
    .int()
    .min(1)
    .max(DAY_MS)
    .describe("the longest time for which the guest may stand still; it rather stays where it is")
    .exactOptional(),
  ifBusy: z
    .array(z.enum(IF_BUSY))
    .max(IF_BUSY.length)
    .refine((choices) => conflictIn(choices) === undefined, "must be slow, restart, both, or stay alone")
    .describe(
      "what may be done if the pause would be too long: slow the guest, restart it at the destination, or neither (stay)",
    )
    .exactOptional(),
});
export type BusyOptions = z.infer<typeof busyOptions>;

export const Texts = z.array(z.string()).readonly();
