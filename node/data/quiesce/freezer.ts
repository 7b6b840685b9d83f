/**
 * Freezes a guest's file systems around a snapshot, so that they are consistent in the recovery point. A guest that is
 * never thawed hangs for good. So a marker file (the "note") is written before the freeze, and removed when the agent
 * has confirmed the thaw; the next daemon thaws every guest that has one. The note is in the VM's run folder. It is not
 * synced, because a loss of power ends the guest too.
 */

import { existsSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { z } from "zod";
import { messageOf, quietly } from "../../../protocol/errors.ts";
import { NodeError } from "../../errors/errors.ts";
import type { FaultPoints } from "../../errors/fault-points.ts";
import type { Log } from "../../system/log.ts";
import { AgentError, type GuestAgent } from "./agent-socket.ts";
import { type AgentDeps, type AgentDomain, agentOf } from "./guest-agent.ts";

export type FreezerDeps = AgentDeps & {
  metadata: { domains: { get(id: string): Promise<AgentDomain | undefined> } };
  log: Log;
  faults: Pick<FaultPoints, "point">;
};

export type FreezeTimes = {
  /** The thaw is asked for this long after the freeze, at the latest. */
  frozenMs: number;
  /** The timeout of a simple request to the agent. */
  answerMs: number;
  /** How long a caller waits for the agent to confirm a thaw. The thaw goes on after that. */
  confirmMs: number;
  /** The timeout of a freeze or a thaw. After it, the thaw is requested over a new connection. */
  workMs: number;
  /** The pause between two attempts to thaw. */
  retryMs: number;
};

/**
 * The result of work that should run while the guest's file systems are frozen. `notFrozen`: why the file systems were
 * not frozen during the whole snapshot; undefined if they were.
 */
export type Quiesced<T> = { result: T; notFrozen: string | undefined };

/** Users are promised a freeze of two seconds at most. `frozenMs` is shorter, to leave time for the thaw. */
const TIMES: FreezeTimes = {
  frozenMs: 1_700,
  answerMs: 5_000,
  confirmMs: 5_000,
  workMs: 20_000,
  retryMs: 1_000,
};

const AgentInfo = z.object({
  supported_commands: z.array(z.object({ name: z.string(), enabled: z.boolean() })),
});

export class Freezer {
  readonly #deps: FreezerDeps;
  readonly #times: FreezeTimes;
  /** The VMs whose guests may be frozen now. Each promise resolves when the guest is thawed or gone. */
  readonly #frozen = new Map<string, PromiseWithResolvers<void>>();

  constructor(deps: FreezerDeps, times: Partial<FreezeTimes> = {}) {
    this.#deps = deps;
    this.#times = { ...TIMES, ...times };
  }

  /** Throws GUEST_AGENT unless the guest's agent answers, and may freeze and thaw. */
  async refuseWithout(domain: AgentDomain): Promise<void> {
    let agent: GuestAgent | undefined;
    try {
      agent = agentOf(domain, this.#deps);
      const info = AgentInfo.safeParse(await agent.ask("guest-info", this.#times.answerMs));
      const commands = info.data?.supported_commands ?? [];
      for (const wanted of ["guest-fsfreeze-freeze", "guest-fsfreeze-thaw"]) {
        // An agent reports `freeze` as disabled while the guest is frozen. Ignore that if this daemon has frozen it.
        if (this.#frozen.has(domain.id) || commands.some(({ name, enabled }) => name === wanted && enabled))
          continue;
        throw new AgentError(`its guest agent does not allow ${wanted}`, {
          remedy: "allow it in the agent's configuration in the guest, or leave out --quiesce",
        });
      }
    } catch (error) {
      if (!(error instanceof AgentError)) throw error;
      const install = "install and start qemu-guest-agent in the guest, or leave out --quiesce";
      const remedy = error.isOff ? "start the VM first, or leave out --quiesce" : error.remedy;
      throw new NodeError("GUEST_AGENT", {
        domain: domain.name,
        reason: error.message,
        remedy: remedy ?? install,
      });
    } finally {
      agent?.close();
    }
  }

  /**
   * Runs `cut`, which takes the snapshot, while the guest's file systems are frozen; if the freeze fails, runs it
   * anyway. Rejects only if `cut` does.
   */
  async around<T>(domain: AgentDomain, cut: () => Promise<T>): Promise<Quiesced<T>> {
    const { frozenMs, workMs, confirmMs } = this.#times;
    const agent = await this.#prepare(domain).catch(messageOf);
    if (typeof agent === "string") return { result: await cut(), notFrozen: agent };
    const freezing = agent.ask("guest-fsfreeze-freeze", workMs).then(problemOfCount, messageOf);
    const over = Promise.withResolvers<string>();
    const late = `freezing and the snapshot took more than ${frozenMs / 1000} s`;
    let isLate = false;
    const timer = setTimeout(() => {
      isLate = true;
      over.resolve(late);
    }, frozenMs);
    // Thaw only after the freeze has returned: the agent handles one command at a time.
    const thawing = Promise.all([freezing, over.promise]).then(() => this.#thaw(domain, agent));
    let problem = await Promise.race([freezing, over.promise]);
    let result: T;
    try {
      if (problem === undefined) await this.#deps.faults.point("source-point-frozen");
      result = await cut();
      if (isLate) problem ??= late;
    } finally {
      clearTimeout(timer);
      over.resolve(late);
    }
    const unconfirmed = pause(confirmMs, "its guest agent has not confirmed the thaw", { ref: false });
    const afterwards = await Promise.race([thawing, unconfirmed]);
    return { result, notFrozen: problem ?? afterwards };
  }

  /** Waits a few seconds for a pending thaw. Returns false if the guest's file systems may still be frozen. */
  async isThawedSoon(domain: string): Promise<boolean> {
    const thawed = this.#frozen.get(domain)?.promise;
    if (thawed !== undefined)
      await Promise.race([thawed, pause(this.#times.confirmMs, undefined, { ref: false })]);
    return !this.#frozen.has(domain);
  }

  /**
   * Thaws the guests that an earlier daemon has left frozen. Resolves when all are thawed or gone; never rejects. The
   * daemon's start must not wait for this: a guest may need its disks from the daemon before it can answer.
   */
  async thawLeft(): Promise<void> {
    const { runDir, metadata, log } = this.#deps;
    try {
      const ids = readdirSync(runDir).filter((id) => existsSync(this.#noteOf(id)));
      for (const id of ids) this.#frozen.set(id, Promise.withResolvers());
      const thaw = async (id: string): Promise<void> => {
        const domain = await metadata.domains.get(id);
        log.warn("an earlier daemon may have left a guest's file systems frozen", { domain: id });
        await (domain === undefined ? this.#forget(id) : this.#thaw(domain));
      };
      await Promise.all(ids.map(thaw));
    } catch (error) {
      log.error("guests that were left frozen could not be thawed", { error });
    }
  }

  /**
   * Checks that the agent answers and the guest is thawed, and writes the note. Throws the reason if it cannot be
   * frozen.
   */
  async #prepare(domain: AgentDomain): Promise<GuestAgent> {
    if (this.#frozen.has(domain.id)) throw new Error("its guest agent has not confirmed the last thaw");
    const agent = agentOf(domain, this.#deps);
    try {
      const status = await agent.ask("guest-fsfreeze-status", this.#times.answerMs);
      // A thaw would end the other program's freeze too early.
      if (status !== "thawed") throw new Error("another program has frozen its file systems");
      writeFileSync(this.#noteOf(domain.id), "");
    } catch (error) {
      agent.close();
      throw error;
    }
    this.#frozen.set(domain.id, Promise.withResolvers());
    return agent;
  }

  /**
   * Repeats the thaw until the agent confirms it, or the guest is gone. Returns undefined if the guest was still frozen
   * when it was thawed, and else the reason why not. Never rejects.
   */
  async #thaw(domain: AgentDomain, open?: GuestAgent): Promise<string | undefined> {
    const { workMs, retryMs } = this.#times;
    const { id } = domain;
    for (let agent = open, attempt = 1; ; agent = undefined, attempt++) {
      try {
        agent ??= agentOf(domain, this.#deps);
        const count = await agent.ask("guest-fsfreeze-thaw", workMs);
        this.#forget(id);
        return problemOfCount(count) && "its file systems were thawed before the snapshot was taken";
      } catch (error) {
        // A missing note means that the guest has ended: a new boot gets a new run folder.
        if ((error instanceof AgentError && error.isOff) || !existsSync(this.#noteOf(id))) {
          this.#forget(id);
          return "its guest ended";
        }
        if (attempt === 2)
          this.#deps.log.error("a guest's file systems may be frozen; the thaw is tried again", {
            domain: id,
            reason: messageOf(error),
          });
      } finally {
        agent?.close();
      }
      if (attempt > 1) await pause(retryMs, undefined, { ref: false });
    }
  }

  #forget(domain: string): void {
    this.#frozen.get(domain)?.resolve();
    this.#frozen.delete(domain);
    // Ignore the error: if the note stays, the next daemon only sends one needless thaw.
    quietly(() => rmSync(this.#noteOf(domain), { force: true }));
  }

  #noteOf(domain: string): string {
    return join(this.#deps.runDir, domain, "frozen");
  }
}

/** Returns the error for a user who has demanded a freeze. `reason`: the result's `notFrozen`. */
export function freezeFailed({ name }: Pick<AgentDomain, "name">, reason: string): NodeError {
  const remedy = "try again when qemu-guest-agent runs in the guest, or leave out --quiesce";
  return new NodeError("GUEST_AGENT", { domain: name, reason, remedy });
}

/** The agent answers with the number of file systems that it has frozen or thawed. */
function problemOfCount(count: unknown): string | undefined {
  return typeof count === "number" && count > 0
    ? undefined
    : "its guest has no file system that can be frozen";
}
