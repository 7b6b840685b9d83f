/**
 * Carries out commands of other hosts, if a user of this host has allowed that. Uses the same handlers, checks and
 * audit log as for a command that is typed here. Each command has a number (ticket). It is carried out only once,
 * even if it arrives several times.
 */

import { randomUUID } from "node:crypto";
import { explainIssues } from "../../../protocol/issue-words.ts";
import type { Answerer } from "../../contract/answerer.ts";
import type { HostRight } from "../../contract/api.ts";
import { isForwardedByContract, methodOf } from "../../contract/methods.ts";
import { controlError } from "../../errors/control-errors.ts";
import { NodeError } from "../../errors/errors.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import { NetworkError } from "../../transport/errors.ts";
import type { Channel, Connection, Network } from "../../transport/network.ts";
import type { AllowedHosts } from "../cluster/allowed-hosts.ts";
import { Allowance } from "../peers/allowance.ts";
import type { HostVersions } from "../peers/host-versions.ts";
import { decodeJson, encodeJson } from "../peers/request.ts";
import { Asked, COMMANDS_PROTOCOL, type Do, PATIENCE_MS, type Said } from "./frames.ts";

export type CommandTakerDeps = {
  hostName: string;
  allowed: Pick<AllowedHosts, "allows" | "all">;
  versions: Pick<HostVersions, "refuse">;
  dispatcher: Answerer;
  nameOf(host: string): string;
  /** Returns the other host that has the VM; undefined if none is known to have it. */
  hostOf(domain: string): Promise<string | undefined>;
  /** Whether a `migrate` with these parameters only fetches a VM that has left `peer` for maintenance. */
  isReturn(peer: string, params: unknown): Promise<boolean>;
  nowMs(): number;
};

/** A ticket issued to another host for one command. `answer` is unset until the command arrives. */
type Ticket = {
  peer: string;
  madeAtMs: number;
  answer?: Promise<Said>;
  endedAtMs?: number;
  /** One for each request for this command whose connection is open. */
  listeners: Set<(event: unknown) => void>;
  newestEvent?: unknown;
  userLeft: AbortController;
  /** Runs while the other host has no connection on which it waits for the answer. */
  absence?: NodeJS.Timeout;
};

/** How long an unused ticket stays valid. A command that arrives later is not run. */
const UNUSED_MS = 60_000;
/** How long an answer is kept for a host that has lost its connection. That host keeps asking for one minute. */
const ANSWERED_MS = 10 * 60_000;
/**
 * Maximum number of tickets (numbers for commands) that one host may have, including those whose answers are kept.
 */
const TICKETS_MAX = 1000;
/**
 * How many refused commands of one host the audit log records: 20 at once, then one a minute. Otherwise a host could
 * fill the log.
 */
const RECORDED_REFUSALS = { burst: 20, perSecond: 1 / 60 };

export class CommandTaker {
  readonly #deps: CommandTakerDeps;
  readonly #tickets = new Map<string, Ticket>();
  readonly #refusals = new Allowance(RECORDED_REFUSALS);
  readonly #stopping = new AbortController();

  constructor(deps: CommandTakerDeps) {
    this.#deps = deps;
  }

  /** Registers the handler of other hosts' commands. Call it before the network starts. */
  async serve(network: Pick<Network, "handle">): Promise<void> {
    await network.handle(COMMANDS_PROTOCOL, async (channel, connection) => {
      try {
        for await (const frame of channel.frames()) await this.#answer(channel, frame, connection);
        await channel.close();
      } catch (error) {
        // Ignore a lost connection. If the other host still wants the answer, it asks again on a new one.
        if (!(error instanceof NetworkError)) throw error;
      }
    });
  }

  stop(): void {
    this.#stopping.abort(new Error("this host's daemon is stopping"));
  }

  async #answer(channel: Channel, frame: Uint8Array, connection: Connection): Promise<void> {
    const { peer } = channel;
    const say = (said: Said): Promise<void> => channel.send(encodeJson(said));
    const asked = Asked.safeParse(decodeJson(frame));
    if (!asked.success) {
      const reason = explainIssues(asked.error);
      return say({ say: "error", error: controlError({ code: "CONTROL_BAD_REQUEST", reason }).toBody() });
    }
    if (asked.data.ask === "taken") {
      const allowed = this.#deps.allowed.all().find(({ host }) => host === peer);
      return say({ say: "taken", commands: allowed?.commands ?? [] });
    }
    if (asked.data.ask === "ticket") {
      const ticket = await this.#deps.versions.refuse(peer).then(
        () => this.#newTicket(peer),
        (error: unknown): Said => ({ say: "error", error: nodeErrorOf(error).toBody() }),
      );
      return say(ticket);
    }
    await this.#follow(asked.data, connection, say);
  }

  #newTicket(peer: string): Said {
    const now = this.#deps.nowMs();
    for (const [id, ticket] of this.#tickets) if (isExpired(ticket, now)) this.#tickets.delete(id);
    const own = this.#tickets.values().filter((ticket) => ticket.peer === peer);
    if (own.toArray().length >= TICKETS_MAX) {
      const error = controlError({ code: "CONTROL_TOO_MANY_REQUESTS", requestsMax: TICKETS_MAX }).toBody();
      return { say: "error", error };
    }
    const id = randomUUID();
    this.#tickets.set(id, unusedTicket(peer, now));
    return { say: "ticket", ticket: id };
  }

  /** Starts the command, unless it has been started already. Sends its progress and its answer. */
  async #follow(command: Do, connection: Connection, say: (said: Said) => Promise<void>): Promise<void> {
    const ticket = methodOf(command.method).forwarded?.isRepeatable
      ? unusedTicket(connection.peer, this.#deps.nowMs())
      : this.#tickets.get(command.ticket);
    if (ticket?.peer !== connection.peer || isExpired(ticket, this.#deps.nowMs()))
      return say({ say: "forgotten" });
    const listener = newestOnly((event) => say({ say: "event", event }));
    ticket.listeners.add(listener);
    clearTimeout(ticket.absence);
    const leave = (): void => ticket.userLeft.abort(new Error("the client has disconnected"));
    const isInteractive = isForwardedByContract(command.method);
    // The newest event may be a question to the user, which a lost connection has swallowed.
    if (isInteractive && ticket.newestEvent !== undefined) listener(ticket.newestEvent);
    if (command.hasLeft) leave();
    const unwatch = connection.onClose(() => {
      ticket.listeners.delete(listener);
      if (isInteractive && ticket.listeners.size === 0)
        ticket.absence = setTimeout(leave, PATIENCE_MS).unref();
    });
    try {
      ticket.answer ??= this.#carryOut(command, ticket).finally(() => {
        ticket.endedAtMs = this.#deps.nowMs();
      });
      await say(await ticket.answer);
    } finally {
      unwatch();
      ticket.listeners.delete(listener);
    }
  }

  async #carryOut({ method, params, by }: Do, ticket: Ticket): Promise<Said> {
    const { dispatcher, nameOf, hostOf } = this.#deps;
    const { peer, listeners } = ticket;
    const from = nameOf(peer);
    const lacked = await this.#lackedRight(peer, { method, params });
    const refusal = lacked && this.#refusal(from, lacked);
    if (refusal !== undefined && !this.#refusals.take(peer)) return { say: "error", error: refusal.toBody() };
    const answer = await dispatcher.answer(
      { method, params },
      {
        caller: { kind: "host", host: peer, name: from, user: by },
        from,
        permit: () => {
          if (refusal !== undefined) throw refusal;
        },
        emit: (event) => {
          ticket.newestEvent = event;
          for (const listener of listeners) listener(event);
        },
        signal: this.#stopping.signal,
        userLeft: ticket.userLeft.signal,
      },
    );
    if ("result" in answer) return { say: "result", result: answer.result };
    const { error } = answer;
    const isAway = error.code === "DOMAIN_ELSEWHERE" && typeof params.domain === "string";
    const movedTo = isAway ? await hostOf(params.domain as string).catch(() => undefined) : undefined;
    return { say: "error", error, ...(movedTo !== undefined && { movedTo }) };
  }

  async #lackedRight(
    peer: string,
    { method, params }: Pick<Do, "method" | "params">,
  ): Promise<HostRight | undefined> {
    const { allowed, isReturn } = this.#deps;
    const lacked = methodOf(method).forwarded!.needs.find((right) => !allowed.allows(peer, right));
    if (lacked === undefined) return undefined;
    // A host that may stop and start the VMs can drain this host without any migration.
    if (method === "maintenance" && allowed.allows(peer, params.on === true ? "stop" : "start"))
      return undefined;
    return method === "migrate" && (await isReturn(peer, params).catch(() => false)) ? undefined : lacked;
  }

  #refusal(from: string, command: HostRight): NodeError {
    if (command === "maintain")
      return new NodeError("MAINTAIN_NOT_ALLOWED", { host: this.#deps.hostName, from });
    return new NodeError("COMMANDS_NOT_TAKEN", { host: this.#deps.hostName, from, command });
  }
}

/** Returns a function that sends events one at a time. An event that waits for its turn gives way to a newer one. */
function newestOnly(send: (event: unknown) => Promise<void>): (event: unknown) => void {
  let waiting: unknown[] = [];
  let isSending = false;
  const sendAll = async (): Promise<void> => {
    isSending = true;
    while (waiting.length > 0) await send(waiting.pop());
    isSending = false;
  };
  return (event) => {
    waiting = [event];
    // Ignore a lost connection: the other host asks again on a new one.
    if (!isSending) sendAll().catch(() => undefined);
  };
}

function unusedTicket(peer: string, madeAtMs: number): Ticket {
  return { peer, madeAtMs, listeners: new Set(), userLeft: new AbortController() };
}

function isExpired({ answer, madeAtMs, endedAtMs }: Ticket, nowMs: number): boolean {
  if (answer === undefined) return nowMs - madeAtMs > UNUSED_MS;
  return endedAtMs !== undefined && nowMs - endedAtMs > ANSWERED_MS;
}
