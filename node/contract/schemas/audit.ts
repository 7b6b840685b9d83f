/** Schemas of the audit log's entries, and of the callers that they name. */

import { z } from "zod";
import { Count, Milliseconds, Time } from "./values.ts";

/**
 * Who has sent a request. The daemon learns this from the kernel, from a token or from a host's key, so a client
 * cannot claim to be another.
 */
export const Caller = z.discriminatedUnion("kind", [
  z.strictObject({
    kind: z.literal("user"),
    name: z.string(),
    uid: z.int().exactOptional(),
    login: z
      .string()
      .describe("the user who logged in, if `sudo` or `su` made another user of him")
      .exactOptional(),
  }),
  z.strictObject({ kind: z.literal("token"), name: z.string() }),
  z.strictObject({
    kind: z.literal("host"),
    name: z.string(),
    host: z.string(),
    user: z.string().describe("who gave the command there, by that host's word").exactOptional(),
  }),
]);
export type Caller = z.infer<typeof Caller>;

const asked = {
  at: Time,
  caller: Caller,
  from: z
    .string()
    .describe(
      "`local` for the control socket; else the caller's address, or the host that passed the change on",
    ),
  change: z
    .string()
    .describe(
      "the method of the control API, or sign-in and sign-out; if HTTP refused it because of the token's role, the request's method and address",
    ),
  domain: z
    .string()
    .describe("the VM's name; as the caller wrote it if the VM was not found")
    .exactOptional(),
  domainId: z.string().exactOptional(),
  parameters: z
    .record(z.string(), z.unknown())
    .describe("the other parameters, such as the destination")
    .exactOptional(),
  reason: z.string().exactOptional(),
};

/** A change that a caller asked for. */
export const AskedChange = z.strictObject(asked);
export type AskedChange = z.infer<typeof AskedChange>;

export const AuditEntry = z.strictObject({
  ...asked,
  result: z.enum(["done", "failed", "unknown"]).describe("unknown: the daemon ended before the change did"),
  error: z.strictObject({ code: z.string(), message: z.string() }).exactOptional(),
  durationMs: Milliseconds.exactOptional(),
  leftOut: Count.describe(
    "how many refused or repeated changes of this caller the log does not have, since the caller's last entry",
  ).exactOptional(),
});
export type AuditEntry = z.infer<typeof AuditEntry>;
