/**
 * Sets a guest's clock right after a pause, through its guest agent. The clock stands still while a guest is paused, so
 * each migration leaves it a little further behind. A clock is only ever set forward.
 */

import { setTimeout as pause } from "node:timers/promises";
import { messageOf } from "../../../protocol/errors.ts";
import { parseLibvirtConfig } from "../../hypervisors/libvirt/config.ts";
import type { Log } from "../../system/log.ts";
import { AgentError, type GuestAgent } from "./agent-socket.ts";
import { type AgentDeps, type AgentDomain, agentOf } from "./guest-agent.ts";

export type GuestClocksDeps = AgentDeps & {
  metadata: { domains: { get(id: string): Promise<AgentDomain | undefined> } };
  log: Pick<Log, "info">;
};

/** A smaller lag is left alone. It adds up over several pauses, and is corrected then. */
const LAG_MS_MAX = 100;
const ANSWER_MS = 3_000;
/** The agent may be slow or unreachable at first: the guest still fetches blocks, or its file systems are frozen. */
const ATTEMPTS = 10;
const RETRY_MS = 1_000;

export class GuestClocks {
  readonly #deps: GuestClocksDeps;
  readonly #retryMs: number;
  /** The corrections in progress. `attemptsLeft` is renewed by each further pause. */
  readonly #running = new Map<string, { attemptsLeft: number; done?: Promise<void> }>();

  constructor(deps: GuestClocksDeps, { retryMs = RETRY_MS } = {}) {
    this.#deps = deps;
    this.#retryMs = retryMs;
  }

  /** Call this when the guest runs again, and do not wait for it. Never rejects. */
  correct(id: string): Promise<void> {
    const correction = this.#running.get(id) ?? { attemptsLeft: 0 };
    this.#running.set(id, correction);
    correction.attemptsLeft = ATTEMPTS;
    correction.done ??= this.#repeat(id, correction).finally(() => this.#running.delete(id));
    return correction.done;
  }

  async #repeat(id: string, correction: { attemptsLeft: number }): Promise<void> {
    let reason = "its guest agent answers too slowly";
    while (correction.attemptsLeft > 0) {
      const left = --correction.attemptsLeft;
      try {
        // If the guest was paused again meanwhile, the result is out of date.
        if ((await this.#attempt(id)) && correction.attemptsLeft === left) return;
      } catch (error) {
        if (error instanceof AgentError && (error.isOff || error.hasNoChannel)) return;
        reason = messageOf(error);
      }
      await pause(this.#retryMs, undefined, { ref: false });
    }
    this.#deps.log.info("a guest's clock may be behind: it could not be set", { domain: id, reason });
  }

  /**
   * Returns true if the clock is right. After setting it, returns false, so that the next attempt checks the result.
   */
  async #attempt(id: string): Promise<boolean> {
    const domain = await this.#deps.metadata.domains.get(id);
    if (domain === undefined) return true;
    const agent = agentOf(domain, this.#deps);
    try {
      const { lagMs, roundTripMs } = await measureLag(agent);
      if (lagMs <= LAG_MS_MAX) return roundTripMs <= LAG_MS_MAX;
      // The time is out of date when it reaches the guest. Do not send it if that could set the guest's clock back.
      if (roundTripMs >= lagMs) return false;
      await agent.ask("guest-set-time", ANSWER_MS, { time: Date.now() * 1e6 });
      this.#deps.log.info("a guest's clock was set forward after a pause", {
        domain: id,
        lagMs: Math.round(lagMs),
      });
      await resetLostTicks(domain, this.#deps);
      return false;
    } finally {
      agent.close();
    }
  }
}

/** The guest's clock is behind by at least `lagMs`, and by at most `roundTripMs` more. */
async function measureLag(agent: GuestAgent): Promise<{ lagMs: number; roundTripMs: number }> {
  const askedAtMs = Date.now();
  const nanoseconds = await agent.ask("guest-get-time", ANSWER_MS);
  if (typeof nanoseconds !== "number") throw new AgentError("its guest agent does not report the time");
  return { lagMs: askedAtMs - nanoseconds / 1e6, roundTripMs: Date.now() - askedAtMs };
}

/**
 * With `<timer name='rtc' tickpolicy='catchup'/>`, QEMU would still deliver the ticks that the guest has missed, and
 * its clock would run ahead. Sojourn's own QEMU does not deliver them.
 */
async function resetLostTicks({ hypervisor, config }: AgentDomain, { libvirt }: AgentDeps): Promise<void> {
  if (hypervisor !== "libvirt") return;
  await libvirt.monitorCommand(
    parseLibvirtConfig(config).uuid,
    JSON.stringify({ execute: "rtc-reset-reinjection" }),
  );
}
