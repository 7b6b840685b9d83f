/** Chooses a relay and asks it for a rendezvous ("meeting") with a host. Remembers failed relays and hole punches. */

import { messageOf } from "../../../protocol/errors.ts";
import type { Appointment, Arranger, Outcome, Tried } from "../../transport/meeting/appointments.ts";
import { endpointsOf } from "../../transport/meeting/targets.ts";
import type { Connection } from "../../transport/network.ts";
import type { ReachDeps, ReachOptions } from "./reach-deps.ts";
import { type Arrange, Arranged, askOver, type Obstacle, type Purpose } from "./requests.ts";

/** Hole punching fails 5 % of the time even where routers allow it, so give up only after two failures in a row. */
const PUNCH_FAILURES_MAX = 2;
const PUNCH_PAUSE_MS = 10 * 60_000;
/** How long a relay stays at the end of the candidate list after it failed to answer. */
const BEHIND_MS = 30_000;
/** If a relay has not answered after this time and four round trips, the next one is asked as well. */
const ASK_NEXT_MS = 400;
const RELAYS_ASKED_MAX = 16;
/** The reasons for a failed meeting, the most informative first. */
const OBSTACLES: readonly Obstacle[] = ["not-carried", "unreachable", "no-relay"];

export class NoWay extends Error {
  override readonly name = "NoWay";
  readonly obstacle: Obstacle;

  constructor(obstacle: Obstacle, reason: string) {
    super(reason);
    this.obstacle = obstacle;
  }
}

/** A request for a meeting. `mayRelay: false` allows only hole punching. `id` names a plain socket. */
export type Wish = { lane: Purpose; mayRelay?: boolean; id?: string };

/** Failed attempts at hole punching to a peer. `place`: both hosts' addresses at that time. */
type FailedPunches = { count: number; atMs: number; place: string };

export class Relays {
  readonly #deps: ReachDeps;
  readonly #options: ReachOptions;
  readonly #failedPunches = new Map<string, FailedPunches>();
  readonly #failedAtMs = new Map<string, number>();
  /** By peer: the relay used last. Both hosts are known to reach it. */
  readonly #lastUsed = new Map<string, string>();

  constructor(deps: ReachDeps, options: ReachOptions) {
    this.#deps = deps;
    this.#options = options;
  }

  /** Returns the connections to possible relays (members that this host can dial), best for `host` first. */
  candidates(host?: string): Connection[] {
    const { links, members, viewOf, clock } = this.#deps;
    const ranked = members().flatMap((relay) => {
      const connection = relay === host ? undefined : links.dialable(relay);
      if (connection === undefined) return [];
      const { status = "alive", rttMs = 0 } = viewOf(relay) ?? {};
      const hasFailed = clock.nowMs() - (this.#failedAtMs.get(relay) ?? -BEHIND_MS) < BEHIND_MS;
      const isUsed = host !== undefined && this.#lastUsed.get(host) === relay;
      // A member of this host's own site is the nearest, but other sites can seldom dial it.
      const flaws = [status !== "alive" || hasFailed, !isUsed, isPrivate(connection.remoteIp ?? "")];
      return [{ connection, rttMs, flaws: flaws.reduce((bits, flaw) => 2 * bits + Number(flaw), 0) }];
    });
    ranked.sort((one, other) => one.flaws - other.flaws || one.rttMs - other.rttMs);
    return ranked.map(({ connection }) => connection);
  }

  /** Whether to try hole punching. After failures, false for ten minutes or until either host's address changes. */
  mayPunch(host: string): boolean {
    return (this.#failuresOf(host)?.count ?? 0) < PUNCH_FAILURES_MAX;
  }

  arranger(host: string, wish: Wish): Arranger {
    return {
      arrange: (tried) => this.arrange(host, wish, tried),
      report: (appointment, outcome) => this.report(appointment, outcome),
    };
  }

  /** Asks one relay after the other, without waiting long for any of them. Throws NoWay. */
  async arrange(
    host: string,
    { lane, mayRelay = true, id }: Wish,
    tried: readonly Tried[],
  ): Promise<Appointment> {
    const { nameOf, viewOf } = this.#deps;
    const hasNoHole = tried.some(({ outcome }) => outcome === "no-hole");
    if (hasNoHole && !mayRelay) throw new NoWay("not-carried", "hole punching failed");
    const punches = !hasNoHole && this.mayPunch(host);
    const request: Arrange = { ask: "arrange", with: host, lane, punches, mayRelay, id };
    // If only hole punching failed, ask the same relay again: it may still forward the traffic itself.
    const isOver = (relay: string): boolean =>
      tried.some((each) => each.relay === relay && each.outcome === "failed");
    const failures = tried
      .filter(({ outcome }) => outcome === "failed")
      .map(({ relay, reason }) => new NoWay("unreachable", `${nameOf(relay)}: ${reason}`));
    const asked: Promise<Appointment>[] = [];
    const first = Promise.withResolvers<Appointment>();
    const relays = this.candidates(host).filter(({ peer }) => !isOver(peer));
    for (const relay of relays.slice(0, RELAYS_ASKED_MAX)) {
      const answer = this.#ask(relay, request);
      asked.push(answer);
      const next = Promise.withResolvers<undefined>();
      answer.then(first.resolve, (failure: NoWay) => {
        failures.push(failure);
        next.resolve(undefined);
      });
      const timer = setTimeout(
        () => next.resolve(undefined),
        ASK_NEXT_MS + 4 * (viewOf(relay.peer)?.rttMs ?? 0),
      );
      const appointment = await Promise.race([first.promise, next.promise]).finally(() =>
        clearTimeout(timer),
      );
      if (appointment !== undefined) return appointment;
    }
    return Promise.any(asked).catch(() => {
      throw summaryOf(failures);
    });
  }

  report({ peer, relay, punches }: Appointment, outcome: Outcome): void {
    const nowMs = this.#deps.clock.nowMs();
    if (outcome === "failed") return void this.#failedAtMs.set(relay, nowMs);
    this.#failedAtMs.delete(relay);
    if (outcome !== "no-hole") this.#lastUsed.set(peer, relay);
    if (outcome === "punched") this.#failedPunches.delete(peer);
    else if (punches) {
      const count = (this.#failuresOf(peer)?.count ?? 0) + 1;
      this.#failedPunches.set(peer, { count, atMs: nowMs, place: this.#placeOf(peer) });
    }
  }

  /** Asks one relay to arrange the meeting. Throws NoWay. */
  async #ask(connection: Connection, request: Arrange): Promise<Appointment> {
    const { peer: relay, remoteIp = "" } = connection;
    const name = this.#deps.nameOf(relay);
    this.#deps.log.debug("asks for a meeting", { relay, peer: request.with, lane: request.lane });
    // The relay itself waits for the other host's answer.
    const signal = AbortSignal.timeout(1.5 * this.#options.askTimeoutMs);
    const answer = await askOver(connection, request, signal)
      .then((value) => Arranged.parse(value))
      .catch((error: unknown): Arranged => {
        this.#failedAtMs.set(relay, this.#deps.clock.nowMs());
        return { obstacle: "unreachable", reason: signal.aborted ? "no answer" : messageOf(error) };
      });
    if ("obstacle" in answer) throw new NoWay(answer.obstacle, `${name}: ${answer.reason}`);
    const { seat, bytesPerSecondMax } = answer;
    const endpoints = endpointsOf(remoteIp, seat.addresses);
    const { with: peer, punches } = request;
    return { peer, relay, endpoints, ticket: seat.ticket, punches, bytesPerSecondMax };
  }

  #failuresOf(host: string): FailedPunches | undefined {
    const failed = this.#failedPunches.get(host);
    const isRecent = failed !== undefined && this.#deps.clock.nowMs() - failed.atMs < PUNCH_PAUSE_MS;
    return isRecent && failed.place === this.#placeOf(host) ? failed : undefined;
  }

  #placeOf(host: string): string {
    const { network, links } = this.#deps;
    return [...network.addresses(), ...network.meetings.outerIps(), ...links.addressesOf(host)].join();
  }
}

/** Combines the relays' failures into one, with the most informative reason. */
function summaryOf(failures: readonly NoWay[]): NoWay {
  const obstacle = OBSTACLES.find((each) => failures.some((failure) => failure.obstacle === each));
  if (obstacle === undefined)
    return new NoWay("no-relay", "no member that could act as a relay is reachable");
  const reasons = failures.filter((failure) => failure.obstacle === obstacle).map(({ message }) => message);
  const what =
    obstacle === "not-carried"
      ? "hole punching failed, and no relay carries data"
      : "no relay could connect the two hosts";
  return new NoWay(obstacle, `${what} (${reasons.slice(0, 3).join("; ")})`);
}

function isPrivate(ip: string): boolean {
  return /^(?:10\.|192\.168\.|172\.(?:1[6-9]|2\d|3[01])\.|f[cd][0-9a-f]{2}:)/.test(ip);
}
