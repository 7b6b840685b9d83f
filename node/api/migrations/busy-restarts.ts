/**
 * `--if-busy restart`: moves a guest that writes too much memory by shutting it down, migrating it as a VM that is off,
 * and booting it on whichever host owns it then. See PROTOCOL.md §4.8.
 *
 *   source:       expect ──▶ note ──▶ shut down ──▶ migrate ──▶ boot ──▶ forget the note
 *   destination:  note                                          start, forget the note
 *
 * The destination boots a VM for another host only once, and only if that host announced it while it still had the VM.
 * That gives it no more than it has by migrating a running VM.
 */

import { setTimeout as pause } from "node:timers/promises";
import { z } from "zod";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import { hostPaths } from "../../config/host-paths.ts";
import type { Answerer } from "../../contract/answerer.ts";
import type { HopReport } from "../../contract/api.ts";
import type { Links } from "../../control/peers/links.ts";
import { answerOn, askHost, IdText } from "../../control/peers/request.ts";
import { ApiError } from "../../errors/control-errors.ts";
import { NodeError } from "../../errors/errors.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import type { RestartRequest } from "../../ipc/control-side.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Network } from "../../transport/network.ts";
import type { ApiDeps } from "../deps.ts";

const RESTART_PROTOCOL = "/sojourn/restart/1.0.0";

const Question = z.strictObject({
  ask: z.enum(["expect", "boot"]),
  domain: IdText,
  generation: z.int().min(1),
});
/** The part of the result of `start` that the migration's caller has to know. */
const Started = z.object({ notes: z.array(z.string()).exactOptional() });
/** The result of an attempt to boot. `later`: retry, because the VM still migrates or a host does not answer. */
const Boot = Started.extend({
  outcome: z.enum(["done", "later", "failed"]),
  reason: z.string().max(4096).optional(),
});
type Boot = z.infer<typeof Boot>;

export type BusyRestartsDeps = Pick<
  ApiDeps,
  "self" | "hostName" | "dataDir" | "metadata" | "peers" | "placements" | "commands" | "data" | "log"
> & { links: Pick<Links, "connect">; dispatcher: Answerer };

/** The name under which the audit log records the shutdown and the start. */
const USER = "migrate --if-busy restart";
const ANSWER_MS = { expect: 10_000, boot: 120_000 };
const RETRY_MS = { min: 100, max: 5_000 };
/** The migration's caller waits this long for the boot. Attempts to boot go on afterwards. */
const PATIENCE_MS = 60_000;
/** A guest still running this long after its restart was recorded has ignored the shutdown request. */
const SHUTDOWN_MS = 130_000;
/** Transient errors: a later attempt to start the VM may succeed. */
const PASSING = new Set([
  ...["MIGRATION_BUSY", "DOMAIN_STOPPING", "OWNERSHIP_UNCERTAIN", "RPC_LOST", "CONTROL_STOPPING"],
  ...["PEER_UNREACHABLE", "COMMAND_UNANSWERED"],
]);

export class BusyRestarts {
  readonly #deps: BusyRestartsDeps;
  readonly #notes: RestartNotes;
  readonly #stopping = new AbortController();

  constructor(deps: BusyRestartsDeps) {
    this.#deps = deps;
    this.#notes = new RestartNotes(hostPaths(deps.dataDir).restarts);
  }

  /** Registers the request handler. Call it before the network starts. */
  serve(network: Pick<Network, "handle">): Promise<void> {
    return answerOn(network, { protocol: RESTART_PROTOCOL, question: Question }, (peer, { ask, ...vm }) => {
      const note: RestartNote = { role: "destination", peer, ...vm, atMs: Date.now() };
      return ask === "expect" ? this.#expect(note) : this.#bootArrived(note);
    });
  }

  /** Boots the VMs whose restart an earlier daemon did not finish. Never rejects. */
  async start(): Promise<void> {
    const notes = await this.#notes.list().catch((error: unknown) => {
      this.#deps.log.error("VMs that were being restarted may stay off", { reason: messageOf(error) });
      return [];
    });
    for (const note of notes) if (note.role === "source") void this.#finish(note, { mayStillRun: true });
  }

  stop(): void {
    this.#stopping.abort();
  }

  /** Resolves when the VM runs at the destination. Throws MIGRATION_…, which says where the VM is. */
  async restart({ domain, to, generation, options, reason }: RestartRequest): Promise<HopReport> {
    const { hostName: host, data } = this.#deps;
    const note: RestartNote = {
      role: "source",
      domain: domain.id,
      peer: to.host,
      generation,
      atMs: Date.now(),
    };
    const stays = (what: string, error: unknown, busyRemedy?: string): NodeError =>
      new NodeError("MIGRATION_FAILED", {
        domain: domain.name,
        host,
        reason: `${reason}; ${what}: ${messageOf(error)}`,
        ...(busyRemedy !== undefined && { busyRemedy }),
      });
    try {
      await this.#ask("expect", note);
      await this.#notes.put(note);
    } catch (error) {
      throw stays("the VM was not restarted", error);
    }
    const sinceMs = performance.now();
    try {
      await this.#call("stop", { domain: domain.id, generation }, this.#deps.self);
    } catch (error) {
      // The guest may still be shutting down if the daemon has not answered.
      if (PASSING.has(nodeErrorOf(error).code)) void this.#finish(note, { mayStillRun: true });
      else await this.#notes.remove(note);
      const start = toType`sojourn start ${domain.name}`;
      throw stays(
        "the VM's shutdown failed",
        error,
        `the guest may still power off; ${start} then boots it again`,
      );
    }
    const migrate = async (): Promise<HopReport> =>
      data().migrations.migrate(domain.id, to, { ...options, ifBusy: ["stay"], first: true });
    const [moved] = await Promise.allSettled([migrate()]);
    const finished = this.#finish(note, { mayStillRun: false });
    // It is not known yet where the VM is. It boots when that is settled.
    if (moved.status === "rejected" && nodeErrorOf(moved.reason).exitCode !== 1) throw moved.reason;
    const late: Boot = { outcome: "later", reason: "no answer yet; it is tried again" };
    const boot = await Promise.race([finished, pause(PATIENCE_MS, late, { ref: false })]);
    const problem = boot.outcome === "done" ? undefined : (boot.reason ?? "no reason is known");
    if (moved.status === "rejected")
      throw afterShutdown(moved.reason, { domain: domain.name, host, problem });
    if (problem !== undefined)
      throw new NodeError("MIGRATION_NOT_BOOTED", { domain: domain.name, host: to.name, reason: problem });
    // Leave out the forecast: it was made for the VM that was off, and has neither the shutdown nor the boot.
    const { wasOff: _, forecast: __, ...report } = moved.value;
    const downtimeMs = performance.now() - sinceMs;
    const times = { downtimeMs, disruptionMs: downtimeMs, totalMs: downtimeMs };
    return { ...report, ...times, wasRestarted: true, ...(boot.notes && { bootNotes: boot.notes }) };
  }

  /** Sends a restart request to the destination. */
  async #ask(ask: "expect" | "boot", { peer: host, domain, generation }: RestartNote): Promise<Boot> {
    const signal = AbortSignal.any([AbortSignal.timeout(ANSWER_MS[ask]), this.#stopping.signal]);
    const to = { host, protocol: RESTART_PROTOCOL };
    return Boot.parse(await askHost(this.#deps.links, to, { ask, domain, generation }, signal));
  }

  /** Boots the VM on the host that owns it, as soon as that is possible. Never rejects. */
  async #finish(note: RestartNote, { mayStillRun }: { mayStillRun: boolean }): Promise<Boot> {
    const { signal } = this.#stopping;
    for (let waitMs = RETRY_MS.min; !signal.aborted; waitMs = Math.min(RETRY_MS.max, 2 * waitMs)) {
      const boot = await this.#bootAtOwner(note, { mayStillRun }).catch((): Boot => ({ outcome: "later" }));
      if (boot.outcome === "failed")
        this.#deps.log.error("a restarted VM did not boot", { ...note, ...boot });
      // Ignore a failed removal: the next daemon start drops the notes of VMs that are running or have moved.
      if (boot.outcome !== "later")
        return this.#notes.remove(note).then(
          () => boot,
          () => boot,
        );
      await pause(waitMs, undefined, { signal, ref: false }).catch(() => undefined);
    }
    return { outcome: "later", reason: "the daemon stops; its next start boots the VM" };
  }

  async #bootAtOwner(note: RestartNote, { mayStillRun }: { mayStillRun: boolean }): Promise<Boot> {
    const { self, metadata } = this.#deps;
    const { domain, peer, generation } = note;
    const record = await metadata.domains.get(domain);
    if (record?.owner === peer && record.generation === generation + 1) return this.#ask("boot", note);
    if (record?.owner !== self || record.generation !== generation)
      return { outcome: "failed", reason: "the VM has been moved or removed meanwhile" };
    if (!isOffState(record.state))
      return { outcome: mayStillRun && Date.now() - note.atMs < SHUTDOWN_MS ? "later" : "done" };
    if ((await metadata.waiting.list()).some((waiting) => waiting.domain === domain))
      return { outcome: "later" };
    return bootOf(this.#call("start", { domain, generation }, self));
  }

  async #expect(note: RestartNote): Promise<Boot> {
    const { self, metadata, placements } = this.#deps;
    const isHere = (await metadata.domains.get(note.domain))?.owner === self;
    if (isHere || placements.view(note.domain)?.claim.host !== note.peer)
      throw new Error("the destination does not know that this host has the VM");
    await this.#notes.put(note);
    return { outcome: "done" };
  }

  async #bootArrived({ domain, peer, generation }: RestartNote): Promise<Boot> {
    const { self, metadata } = this.#deps;
    const record = await metadata.domains.get(domain);
    // The source has committed the handover, and this host has not heard of it yet.
    if (record === undefined || record.generation <= generation) return { outcome: "later" };
    const note = (await this.#notes.list()).find(
      (each) =>
        each.role === "destination" &&
        each.domain === domain &&
        each.peer === peer &&
        each.generation === generation,
    );
    if (note === undefined) {
      // The answer to an earlier request may have been lost.
      const runs = record.owner === self && !isOffState(record.state);
      return runs
        ? { outcome: "done" }
        : { outcome: "failed", reason: "the destination was not told to expect a restart of this VM" };
    }
    const boot = await bootOf(this.#call("start", { domain, generation: generation + 1 }, peer));
    if (boot.outcome !== "later") await this.#notes.remove(note);
    return boot;
  }

  /** Carries out a command for the host `by`, with the same checks and audit log as one that a user types. */
  async #call(
    method: "start" | "stop",
    params: { domain: string; generation: number },
    by: string,
  ): Promise<unknown> {
    const { self, hostName, peers, dispatcher } = this.#deps;
    const name = by === self ? hostName : peers.nameOf(by);
    const caller = { kind: "host", host: by, name, user: USER } as const;
    const client = { caller, from: name, emit: () => {}, signal: this.#stopping.signal };
    const answer = await dispatcher.answer({ method, params }, client);
    if ("error" in answer) throw new ApiError(answer.error);
    return answer.result;
  }
}

async function bootOf(start: Promise<unknown>): Promise<Boot> {
  try {
    return { outcome: "done", ...Started.safeParse(await start).data };
  } catch (error) {
    const { code, message } = nodeErrorOf(error);
    return { outcome: PASSING.has(code) ? "later" : "failed", reason: message.slice(0, 4096) };
  }
}

/** Returns the error of a migration that failed after the shutdown. `problem`: why the VM has not booted here again. */
function afterShutdown(
  error: unknown,
  { domain, host, problem }: { domain: string; host: string; problem: string | undefined },
): NodeError {
  const { code, message } = nodeErrorOf(error);
  if (code === "MIGRATION_CANCELLED" && problem === undefined)
    return new NodeError(code, { domain, host, reason: "after its shutdown; it was booted again" });
  const then = problem === undefined ? "it was booted again" : `it has not booted again: ${problem}`;
  const reason = `it was shut down for a restart, and then: ${message}; ${then}`;
  return new NodeError("MIGRATION_FAILED", {
    domain,
    host,
    reason,
    ...(problem !== undefined && { isOff: true }),
  });
}

/** A pending restart, as stored on disk. `peer`: the other host. `generation`: the VM's generation at the source. */
const RestartNote = z.object({
  role: z.enum(["source", "destination"]),
  domain: z.string(),
  peer: z.string(),
  generation: z.int(),
  atMs: z.number(),
});
type RestartNote = z.infer<typeof RestartNote>;

/** Stores unfinished restarts of busy guests in a file, so that they resume after a daemon restart. */
class RestartNotes {
  readonly #file: JsonFile<RestartNote[]>;

  constructor(path: string) {
    this.#file = new JsonFile(path, { schema: z.array(RestartNote), empty: [] });
  }

  async list(): Promise<readonly RestartNote[]> {
    return this.#file.read();
  }

  /** Replaces the VM's note, if it has one. Resolves when the new one is durable. */
  put(note: RestartNote): Promise<void> {
    return this.#file.change((notes) => [...notes.filter(({ domain }) => domain !== note.domain), note]);
  }

  /** Removes the note, unless a later restart of the same VM has replaced it. */
  remove({ domain, atMs }: RestartNote): Promise<void> {
    return this.#file.change((notes) => notes.filter((note) => note.domain !== domain || note.atMs !== atMs));
  }
}
