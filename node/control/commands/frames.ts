/**
 * The messages with which one host has another one carry out a command (CLUSTER.md §20). Each frame contains one
 * JSON object.
 *
 *    asker                                              the VM's host
 *      │ ask: ticket ───────────────────────────────────▶ │
 *      │ ◀───────────────────────────── say: ticket, 5f0c │
 *      │ ask: do, 5f0c, migrate, {…}, by anna ──────────▶ │ does it, once for each ticket
 *      │ ◀───────────────────── say: event {…}, any times │
 *      │ ◀─────────────────── say: result {…} or error {…}│
 *
 * If the connection is lost, the asker sends the `do` request again. The other host knows the ticket, so nothing is
 * done twice. If it does not know the ticket any more, for example after a restart, it says `forgotten` and does
 * nothing.
 */

import { z } from "zod";
import { API_METHODS, methodOf } from "../../contract/methods.ts";

export const COMMANDS_PROTOCOL = "/sojourn/commands/1.0.0";

/** If the connection is lost, how long the asker keeps asking for the answer. */
export const PATIENCE_MS = 60_000;

const TEXT_LENGTH_MAX = 4096;
const Text = z.string().max(TEXT_LENGTH_MAX);

/**
 * The request that carries a command. `by` is the user who gave the command on the asking host. `hasLeft`: that user no
 * longer waits, as after Ctrl-C.
 */
const Do = z.object({
  ask: z.literal("do"),
  ticket: z.string().min(1).max(64),
  method: z.enum(API_METHODS.filter((method) => methodOf(method).forwarded !== undefined)),
  params: z.record(z.string(), z.unknown()),
  by: z.string().max(256),
  hasLeft: z.exactOptional(z.boolean()),
});
export type Do = z.infer<typeof Do>;

export const Asked = z.discriminatedUnion("ask", [
  z.object({ ask: z.literal("taken") }),
  z.object({ ask: z.literal("ticket") }),
  Do,
]);
export type Asked = z.infer<typeof Asked>;

export const ErrorBody = z.object({
  code: z.string().max(64),
  message: Text,
  remedy: z.exactOptional(Text),
  detail: z.exactOptional(z.record(z.string(), z.unknown())),
  exitCode: z.int().min(1).max(4),
});

/**
 * The other host's answers. If the VM is not there, the answer is an error, and `movedTo` names the host that has the
 * VM now.
 */
export const Said = z.discriminatedUnion("say", [
  z.object({ say: z.literal("taken"), commands: z.array(z.string().max(64)).max(64) }),
  z.object({ say: z.literal("ticket"), ticket: z.string().min(1).max(64) }),
  z.object({ say: z.literal("event"), event: z.unknown() }),
  z.object({ say: z.literal("result"), result: z.unknown() }),
  z.object({ say: z.literal("error"), error: ErrorBody, movedTo: z.exactOptional(z.string().max(256)) }),
  z.object({ say: z.literal("forgotten") }),
]);
export type Said = z.infer<typeof Said>;
