/** Schemas of the commands that one host can give another: which ones there are, and which hosts may give them. */

import { z } from "zod";
import { Time } from "./values.ts";

/** The commands that a user can allow another host to give. Each is a method of the control API. */
export const HOST_COMMANDS = ["start", "stop", "migrate", "cancel"] as const;
export const HostCommand = z.enum(HOST_COMMANDS);
export type HostCommand = z.infer<typeof HostCommand>;

/** `maintain` and `admin` are not among the commands, so that a plain `allow` does not give them. */
export type HostRight = HostCommand | "maintain" | "admin";

/** The rights that `allow --admin` gives. */
export const ADMIN_RIGHTS: readonly HostRight[] = [...HOST_COMMANDS, "admin"];

/**
 * The methods of the control API that take the parameter `anywhere`. A host that may migrate a VM may also limit
 * the speed of its migration.
 */
export type FarMethod = HostCommand | "bandwidth";

/** A host that may run commands on this one, with the commands that it may give. */
export const AllowedHost = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  commands: z.array(HostCommand).readonly(),
  mayMaintain: z
    .literal(true)
    .describe("it may have this host run its maintain hook, or reboot")
    .exactOptional(),
  isAdmin: z.literal(true).describe("it may run every command about a VM here").exactOptional(),
  since: Time,
  by: z.string().describe("who allowed it"),
});
export type AllowedHost = z.infer<typeof AllowedHost>;

/** The result of `taken-commands`: which commands another host (`host`) accepts from this one. */
export const TakenCommands = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  commands: z.array(HostCommand).readonly(),
  isAdmin: z.literal(true).describe("it takes every command about a VM").exactOptional(),
  reason: z.string().describe("why it does not take all of them").exactOptional(),
  remedy: z.string().describe("what to do about that").exactOptional(),
});
export type TakenCommands = z.infer<typeof TakenCommands>;

/** A VM that `drain` has shut down. `undrain` will start it again. */
export const DrainedDomain = z.strictObject({
  domain: z.string(),
  name: z.string(),
  generation: z
    .int()
    .describe("the VM's generation then; absent if an earlier version noted it")
    .exactOptional(),
});
export type DrainedDomain = z.infer<typeof DrainedDomain>;
