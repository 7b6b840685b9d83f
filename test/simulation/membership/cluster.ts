/**
 * Simulates the hosts of a cluster, each with the real state machine of membership, in virtual time. A seed
 * determines everything that happens.
 *
 * Possible faults: messages are slow, get lost (as with datagrams), or arrive late and delay those behind them (as
 * with streams). Links are cut in one or both directions, in any pattern. Hosts are slow, crash, return with only
 * their stored state, or leave. The timers of a slow host run on time. So it takes other hosts for dead although
 * their answers have arrived, because it has not read them yet. The Lifeguard paper describes this problem.
 *
 * Signatures are not computed here; `test/protocol/membership/hostile.test.ts` covers them. Everything else is the
 * real state machine.
 */

import type { MembershipConfig } from "../../../protocol/membership/config.ts";
import {
  initial,
  type MembershipContext,
  type MembershipEffect,
  type MembershipEvent,
  type MembershipState,
  type MembershipTimer,
  members,
  step,
} from "../../../protocol/membership/membership.ts";
import type { HostId, MembershipMessage, Update } from "../../../protocol/membership/messages.ts";
import { encodeMessage, encodeUpdate } from "../../../protocol/membership/wire.ts";
import { Prng } from "../prng.ts";
import { Calendar } from "./calendar.ts";

/**
 * What happens to a lost message. `datagrams`: it stays lost. `streams`: it is sent again after at least 200 ms, and
 * messages keep their order.
 */
export type LossModel = "datagrams" | "streams";

export type NetworkOptions = {
  /**
   * How long a message takes in one direction: a random time between these limits. One message in a hundred takes ten
   * times as long.
   */
  readonly latencyMs: { readonly min: number; readonly max: number };
  /** The probability, from 0 to 1, that a message is lost. */
  readonly loss: number;
  readonly model: LossModel;
};

export const LAN_NETWORK: NetworkOptions = { latencyMs: { min: 0.25, max: 1 }, loss: 0, model: "datagrams" };

const RETRANSMISSION_MS = 200;

export type SimulatedHost = {
  readonly index: number;
  readonly id: HostId;
  state: MembershipState;
  readonly context: { -readonly [Key in keyof MembershipContext]: MembershipContext[Key] };
  up: boolean;
  /**
   * Counts the starts and ends of the host's daemon. Messages that were sent to an earlier run are not delivered to a
   * later one.
   */
  life: number;
  /**
   * For each timer, the number of its latest setting. Earlier settings of the timer are ignored when they are due.
   */
  timers: Map<MembershipTimer, number>;
  /** Until this time the host neither sends nor receives messages. */
  slowUntilMs: number;
};

type Happening =
  | { kind: "timer"; host: SimulatedHost; timer: MembershipTimer; setting: number; life: number }
  | { kind: "message"; from: SimulatedHost; to: SimulatedHost; life: number; message: MembershipMessage }
  | { kind: "call"; act: () => void };

export type Observer = (host: SimulatedHost, effect: MembershipEffect) => void;

export class SimulatedCluster {
  readonly hosts: readonly SimulatedHost[];
  readonly prng: Prng;
  network: NetworkOptions;
  /** Whether messages from one host reach the other. */
  passes: (from: SimulatedHost, to: SimulatedHost) => boolean = () => true;
  observe: Observer = () => {};
  messages = 0;
  bytes = 0;
  readonly #calendar = new Calendar<Happening>();
  readonly #byId = new Map<HostId, SimulatedHost>();
  readonly #config: MembershipConfig;
  readonly #streamFreeMs = new Map<number, number>();
  #settings = 0;

  constructor(options: { hosts: number; seed: number; config: MembershipConfig; network?: NetworkOptions }) {
    this.prng = new Prng(options.seed);
    this.#config = options.config;
    this.network = options.network ?? LAN_NETWORK;
    this.hosts = Array.from({ length: options.hosts }, (_, index) => this.#host(index));
    for (const host of this.hosts) this.#byId.set(host.id, host);
  }

  get nowMs(): number {
    return this.#calendar.nowMs;
  }

  /** Starts all hosts, each of which knows all others. */
  startTogether(): void {
    for (const host of this.hosts) this.start(host, []);
    const all = this.hosts.map(({ state }) => state.own!);
    for (const host of this.hosts) this.step(host, { type: "restore", updates: all });
    // Empty the queues of news to send, because all hosts know each other already.
    for (const host of this.hosts) for (const { record } of all) host.state.queue.delete(record.host);
  }

  /** Starts a host with the state that it had stored before. */
  start(host: SimulatedHost, stored: readonly Update[]): void {
    host.up = true;
    host.life += 1;
    host.timers = new Map();
    host.state = initial({ self: host.id, config: this.#config });
    const incarnation = Math.floor(this.nowMs) + host.life;
    this.step(host, { type: "start", incarnation, life: `${incarnation}`, description: describe(host, 0) });
    if (stored.length > 0) this.step(host, { type: "restore", updates: stored });
  }

  /** Stops a host without an announcement, and returns its stored state. */
  crash(host: SimulatedHost): Update[] {
    host.up = false;
    host.life += 1;
    return members(host.state);
  }

  announce(host: SimulatedHost, domainCount: number): void {
    this.step(host, { type: "announce", description: describe(host, domainCount) });
  }

  step(host: SimulatedHost, event: MembershipEvent): void {
    host.context.nowMs = this.nowMs;
    const [state, effects] = step(host.state, event, host.context);
    host.state = state;
    for (const effect of effects) this.#perform(host, effect);
  }

  after(delayMs: number, act: () => void): void {
    this.#calendar.after(delayMs, { kind: "call", act });
  }

  run(durationMs: number, isDone?: () => boolean): void {
    this.#calendar.run(durationMs, (happening) => this.#happen(happening), isDone);
  }

  /** Returns how many running hosts have a correct list, that is, believe exactly the running hosts alive. */
  agreeing(): number {
    const up = this.hosts.filter((host) => host.up);
    return up.filter(({ state }) => {
      const alive = state.table.active;
      return (
        alive.length === up.length - 1 &&
        alive.every(({ host, update }) => update.status === "alive" && this.#byId.get(host)!.up)
      );
    }).length;
  }

  isUp(id: HostId): boolean {
    return this.#byId.get(id)!.up;
  }

  byId(id: HostId): SimulatedHost {
    return this.#byId.get(id)!;
  }

  #host(index: number): SimulatedHost {
    const id = `12D3KooWsimulated-host-with-a-libp2p-peer-id-${String(index).padStart(8, "0")}`;
    const { prng } = this;
    const context = {
      config: this.#config,
      nowMs: 0,
      random: () => prng.u32() / 2 ** 32,
      sign: imprint,
      verify: () => true,
    };
    const state = initial({ self: id, config: this.#config });
    return { index, id, state, context, up: false, life: 0, timers: new Map(), slowUntilMs: 0 };
  }

  #perform(host: SimulatedHost, effect: MembershipEffect): void {
    switch (effect.type) {
      case "send":
        this.#send(host, effect.to, effect.message);
        break;
      case "set-timer": {
        const { timer } = effect;
        const setting = ++this.#settings;
        host.timers.set(timer, setting);
        this.#calendar.after(effect.afterMs, { kind: "timer", host, timer, setting, life: host.life });
        break;
      }
      default:
        this.observe(host, effect);
    }
  }

  #send(from: SimulatedHost, id: HostId, message: MembershipMessage): void {
    const to = this.#byId.get(id)!;
    this.messages += 1;
    this.bytes += sizeOf(message);
    if (!this.passes(from, to)) return;
    const delayMs = this.#delayMs(from, to);
    if (delayMs === undefined) return;
    const heldMs = Math.max(0, from.slowUntilMs - this.nowMs);
    this.#calendar.after(heldMs + delayMs, { kind: "message", from, to, life: to.life, message });
  }

  /** Returns how long a message takes; undefined if it is lost. */
  #delayMs(from: SimulatedHost, to: SimulatedHost): number | undefined {
    const { latencyMs, loss, model } = this.network;
    const { prng } = this;
    const drawn = latencyMs.min + (prng.u32() / 2 ** 32) * (latencyMs.max - latencyMs.min);
    let delayMs = prng.perMille(10) ? 10 * drawn : drawn;
    if (loss === 0) return delayMs;
    const isLost = (): boolean => prng.u32() / 2 ** 32 < loss;
    if (model === "datagrams") return isLost() ? undefined : delayMs;
    for (let againMs = RETRANSMISSION_MS; isLost(); againMs *= 2) delayMs += againMs;
    const link = from.index * this.hosts.length + to.index;
    const atMs = Math.max(this.nowMs + delayMs, this.#streamFreeMs.get(link) ?? 0);
    this.#streamFreeMs.set(link, atMs);
    return atMs - this.nowMs;
  }

  #happen(happening: Happening): void {
    switch (happening.kind) {
      case "timer": {
        const { host, timer, setting, life } = happening;
        if (host.life !== life || host.timers.get(timer) !== setting) return;
        host.timers.delete(timer);
        this.step(host, { type: "timer-fired", timer });
        break;
      }
      case "message": {
        const { from, to, life, message } = happening;
        if (!to.up || to.life !== life) return;
        const waitMs = to.slowUntilMs - this.nowMs;
        if (waitMs > 0) this.#calendar.after(waitMs, happening);
        else this.step(to, { type: "received", from: from.id, message });
        break;
      }
      case "call":
        happening.act();
        break;
    }
  }
}

function describe({ index }: SimulatedHost, domainCount: number) {
  const addresses = [`/ip4/10.${index >>> 16}.${(index >>> 8) & 255}.${index & 255}/tcp/4821`];
  return { name: `host-${index}`, addresses, freeBytes: 1e12 + index, domainCount };
}

/** Returns a stand-in for a signature: of the same size, and different for different octets. */
function imprint(encoded: Uint8Array): Uint8Array {
  const signature = new Uint8Array(64);
  let hash = 0x811c9dc5;
  for (const byte of encoded) hash = Math.imul(hash ^ byte, 0x01000193);
  for (let i = 0; i < 16; i++) {
    hash = Math.imul(hash ^ (hash >>> 15), 0x2c1b3c6d) + i;
    signature[i] = (hash >>> 11) & 255;
  }
  return signature;
}

/** Returns the size of an encoded message without encoding all of it each time. */
function sizeOf(message: MembershipMessage): number {
  if (!("updates" in message)) return encodeMessage(message).length;
  let size = encodeMessage({ ...message, updates: [] }).length;
  for (const update of message.updates) size += encodeUpdate(update).length;
  return size;
}
