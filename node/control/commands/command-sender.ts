/**
 * Sends commands to other hosts, which carry them out. If the connection is lost before the answer, sends the same
 * command again with the same number (ticket), so that it is carried out only once.
 */

import { setTimeout as pause } from "node:timers/promises";
import type { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { explainIssues } from "../../../protocol/issue-words.ts";
import type { ApiMethod } from "../../contract/api.ts";
import { methodOf } from "../../contract/methods.ts";
import { ADMIN_RIGHTS, type HostRight } from "../../contract/schemas/commands.ts";
import { ApiError } from "../../errors/control-errors.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Channel } from "../../transport/network.ts";
import type { HostVersions } from "../peers/host-versions.ts";
import type { Links } from "../peers/links.ts";
import { decodeJson, encodeJson } from "../peers/request.ts";
import { type Asked, COMMANDS_PROTOCOL, type Do, PATIENCE_MS, Said } from "./frames.ts";

/** `userLeft` is aborted when the user has gone. The other host's handler then learns that, and still answers. */
export type Command = {
  method: ApiMethod;
  params: Record<string, unknown>;
  by: string;
  userLeft?: AbortSignal;
};

export type CommandSenderDeps = {
  links: Pick<Links, "connect">;
  versions: Pick<HostVersions, "refuse">;
  nameOf(host: string): string;
  nowMs(): number;
};

/** How long a host may take to accept a connection, or to give out the number (ticket) for a command. */
const ANSWER_TIMEOUT_MS = 10_000;
const RETRY_MS = 500;

/** Thrown if the VM is not on the host that was asked. `movedTo` is the host that has it now. */
export class MovedOn extends ApiError {
  readonly movedTo: string;

  constructor(error: ApiError, movedTo: string) {
    super(error.toBody());
    this.movedTo = movedTo;
  }
}

export class CommandSender {
  readonly #deps: CommandSenderDeps;
  readonly #stopping = new AbortController();

  constructor(deps: CommandSenderDeps) {
    this.#deps = deps;
  }

  /** Asks a host which commands it accepts from this one. Throws PEER_UNREACHABLE. */
  async taken(host: string): Promise<HostRight[]> {
    const said = await this.#askOnce(host, { ask: "taken" });
    const commands = said.say === "taken" ? said.commands : [];
    return ADMIN_RIGHTS.filter((command) => commands.includes(command));
  }

  /**
   * Sends a command, and returns the result of the other host's method. The caller must check that result. Throws the
   * other host's error. Throws MovedOn or PEER_UNREACHABLE if nothing was done, and
   * COMMAND_UNANSWERED if it is not known whether anything was done.
   */
  async send(
    host: string,
    { method, params, by, userLeft }: Command,
    onEvent: (event: unknown) => void = () => undefined,
  ): Promise<unknown> {
    const ticket = methodOf(method).forwarded?.isRepeatable ? "none" : await this.#ticket(host);
    const command: Do = { ask: "do", ticket, method, params, by: by.slice(0, 256) };
    const said = await this.#untilAnswered(host, command, { onEvent, userLeft });
    if (said.say === "result") return said.result;
    // A host cannot read a request for a method that its version does not take from other hosts.
    if (said.say === "error" && said.error.code === "CONTROL_BAD_REQUEST")
      throw new NodeError("COMMAND_TOO_NEW", { host: this.#deps.nameOf(host) });
    throw this.#errorOf(host, said);
  }

  /** Stops waiting for answers. The other hosts continue their work on the commands. */
  stop(): void {
    this.#stopping.abort(new Error("this host's daemon is stopping"));
  }

  async #ticket(host: string): Promise<string> {
    const given = await this.#askOnce(host, { ask: "ticket" });
    await this.#deps.versions.refuse(host);
    if (given.say !== "ticket") throw this.#errorOf(host, given);
    return given.ticket;
  }

  async #untilAnswered(
    host: string,
    command: Do,
    { onEvent, userLeft }: { onEvent(event: unknown): void; userLeft: AbortSignal | undefined },
  ): Promise<Said> {
    const { nowMs } = this.#deps;
    const { signal } = this.#stopping;
    let lostAtMs: number | undefined;
    const heard = (event: unknown): void => {
      lostAtMs = undefined;
      onEvent(event);
    };
    for (;;) {
      const beganAtMs = nowMs();
      const hasLeft = userLeft?.aborted === true;
      const until = userLeft === undefined || hasLeft ? signal : AbortSignal.any([signal, userLeft]);
      try {
        return await this.#ask(host, hasLeft ? { ...command, hasLeft } : command, {
          signal: until,
          onEvent: heard,
        });
      } catch (error) {
        if (error instanceof NodeError) throw error;
        // The user has just gone: send the command again at once, to say so.
        if (until.aborted && !signal.aborted) continue;
        const now = nowMs();
        // After a long attempt, restart the PATIENCE_MS countdown: the hosts were connected until just now.
        if (lostAtMs === undefined || now - beganAtMs > 2 * ANSWER_TIMEOUT_MS) lostAtMs = now;
        if (signal.aborted || now - lostAtMs > PATIENCE_MS)
          throw this.#unanswered(host, messageOf(error), error);
      }
      await pause(RETRY_MS, undefined, { signal }).catch(() => undefined);
    }
  }

  /** Sends a read-only request, and returns the answer. Throws PEER_UNREACHABLE. */
  async #askOnce(host: string, asked: Asked): Promise<Said> {
    const signal = AbortSignal.any([AbortSignal.timeout(ANSWER_TIMEOUT_MS), this.#stopping.signal]);
    try {
      return await this.#ask(host, asked, { signal });
    } catch (error) {
      if (error instanceof NodeError) throw error;
      const reason = messageOf(error);
      throw new NodeError("PEER_UNREACHABLE", { host: this.#deps.nameOf(host), reason }, { cause: error });
    }
  }

  async #ask(
    host: string,
    asked: Asked,
    { signal, onEvent }: { signal: AbortSignal; onEvent?(event: unknown): void },
  ): Promise<Said> {
    const opening = AbortSignal.any([AbortSignal.timeout(ANSWER_TIMEOUT_MS), signal]);
    const connection = await this.#deps.links.connect(host, COMMANDS_PROTOCOL, opening);
    const channel = await connection.openEarly(COMMANDS_PROTOCOL, opening);
    try {
      await channel.send(encodeJson(asked), signal);
      return await this.#answerOn(channel, { signal, onEvent });
    } finally {
      await channel.close(AbortSignal.timeout(ANSWER_TIMEOUT_MS)).catch(() => undefined);
    }
  }

  async #answerOn(
    channel: Channel,
    { signal, onEvent }: { signal: AbortSignal; onEvent: ((event: unknown) => void) | undefined },
  ): Promise<Said> {
    for await (const frame of channel.frames(signal)) {
      const said = Said.safeParse(decodeJson(frame));
      if (!said.success) throw new NodeError("PEER_MISBEHAVED", { reason: "its answer cannot be read" });
      if (said.data.say !== "event") return said.data;
      onEvent?.(said.data.event);
    }
    throw new Error("that host gave no answer");
  }

  #errorOf(host: string, said: Said): Error {
    if (said.say === "forgotten") return this.#unanswered(host, "that host's daemon was restarted");
    if (said.say !== "error")
      return new NodeError("PEER_MISBEHAVED", { reason: `that host sent an unexpected answer: ${said.say}` });
    const error = new ApiError(said.error);
    if (error.code === "CONTROL_STOPPING") return this.#unanswered(host, "that host's daemon stopped");
    return said.movedTo === undefined ? error : new MovedOn(error, said.movedTo);
  }

  #unanswered(host: string, reason: string, cause?: unknown): NodeError {
    const facts = { host: this.#deps.nameOf(host), reason };
    return new NodeError("COMMAND_UNANSWERED", facts, { cause });
  }
}

/** Checks the answer of another host against the schema. Leaves out fields that a later version has added. */
export function knownPart<T>(schema: z.ZodType<T>, answer: unknown): T {
  const parsed = schema.safeParse(answer);
  if (parsed.success) return parsed.data;
  const added = parsed.error.issues.filter((issue) => issue.code === "unrecognized_keys");
  if (added.length < parsed.error.issues.length) {
    throw new NodeError("PEER_MISBEHAVED", {
      reason: `that host's answer is not as expected: ${explainIssues(parsed.error)}`,
    });
  }
  const known = structuredClone(answer);
  for (const { path, keys } of added) {
    const holder = path.reduce<unknown>((part, key) => (part as Record<PropertyKey, unknown>)[key], known);
    for (const key of keys) delete (holder as Record<string, unknown>)[key];
  }
  return knownPart(schema, known);
}
