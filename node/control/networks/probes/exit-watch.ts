/** Watches this host's own way out of a network: the cables and the router of its LAN, or a gateway's default route. */

import { networkInterfaces } from "node:os";
import type { ExitFault, NetworkView, Part } from "../../../../protocol/networks/records.ts";
import {
  DEFAULT_ROUTE,
  interfaceCalled,
  interfaceFact,
  neighbours,
  routes,
} from "../../../system/interfaces.ts";
import { cablesOf } from "../host/cables.ts";
import { ArpProbe } from "./arp-probe.ts";

/** After this many unanswered probes, other machines of the LAN are asked too. */
const DOUBTFUL_MISSES = 1;
const SILENT_MISSES = 4;
/** By then the other hosts have said whether the router is silent for them too. */
const SETTLED_MISSES = 7;
/** A router that has never answered probably ignores probes, and is asked only at every so many ticks. */
const SELDOM_TICKS = 60;
const NEIGHBOURS_ASKED_MAX = 8;

export class ExitWatch {
  readonly #probe = new ArpProbe();
  #device: string | undefined;
  #cables: readonly string[] = [];
  #router: string | undefined;
  /** The router that is known to answer probes. The silence of any other one means nothing. */
  #answering: string | undefined;
  #ownAddress: string | undefined;
  #breakage: string | undefined;
  /** While the router is silent: the cables' count of received frames, and for how many ticks it has stood still. */
  #received = { count: "", ticks: 0 };
  #ticks = 0;

  /** `before`: what this host has published last. A fault outlasts a restart of the daemon. */
  constructor(before: Part | undefined) {
    this.#answering = before?.router;
    if (before?.exitFault === undefined) return;
    this.#probe.misses = SETTLED_MISSES;
    this.#received.ticks = before.exitFault.isTotal ? SILENT_MISSES : 0;
  }

  /** Reads the kernel's state. */
  look({ lan }: Part, { parts }: Pick<NetworkView, "parts">, isThorough: boolean): void {
    const route = routes().find(
      ({ subnet, interfaceName }) =>
        subnet === DEFAULT_ROUTE && interfaceName === (lan?.bridge ?? interfaceName),
    );
    const device = lan?.bridge ?? route?.interfaceName ?? this.#device;
    const found = device === undefined ? undefined : interfaceCalled(device);
    this.#probe.use(found);
    if (device === undefined) return;
    if (isThorough || device !== this.#device || route?.router !== this.#router)
      this.#ownAddress = networkInterfaces()[device]?.find(({ family }) => family === "IPv4")?.address;
    [this.#device, this.#router] = [device, route?.router];
    if (lan && parts.some(({ router }) => router !== undefined && router === this.#router))
      this.#answering = this.#router;
    const cables = found?.ports === undefined ? [device] : cablesOf(found.ports);
    // Remember a cable that was taken off its bridge. A bridge that never had one is a LAN inside this host.
    this.#cables = cables.length > 0 ? cables : this.#cables.filter((name) => interfaceCalled(name));
    if (lan === undefined && route === undefined) this.#breakage = "it has lost its default route";
    else if (!found?.isUp) this.#breakage = `${device} is down`;
    else this.#breakage = this.#cableBreakage(cables);
  }

  /** Call this every second. */
  tick(): void {
    const probe = this.#probe;
    this.#ticks += 1;
    const isDue = this.#mustAnswer || probe.ignored < SILENT_MISSES || this.#ticks % SELDOM_TICKS === 0;
    probe.round(isDue ? this.#router : undefined);
    if (probe.ignored === 0) this.#answering = probe.answered ?? this.#answering;
    if (this.#mustAnswer && probe.misses >= DOUBTFUL_MISSES) this.#listenForOthers();
    else this.#received = { count: "", ticks: 0 };
  }

  get findings(): Pick<Part, "router" | "beacon" | "exitFault"> {
    const exitFault = this.#fault();
    const router = this.#mustAnswer ? this.#router : undefined;
    // Other hosts have no address in the LAN, so they can only send probes.
    const isBeacon = exitFault === undefined && this.#probe.ignored < SILENT_MISSES;
    const beacon = (isBeacon ? router : undefined) ?? this.#ownAddress;
    return { ...(router && { router }), ...(beacon && { beacon }), ...(exitFault && { exitFault }) };
  }

  /** Whether the fault is certain enough that another host should take this one's place. */
  get isSettled(): boolean {
    return this.#breakage !== undefined || (this.#mustAnswer && this.#probe.misses >= SETTLED_MISSES);
  }

  close(): void {
    this.#probe.use(undefined);
  }

  get #mustAnswer(): boolean {
    return this.#router !== undefined && this.#router === this.#answering;
  }

  #cableBreakage(plugged: readonly string[]): string | undefined {
    const [cable] = this.#cables;
    if (cable === undefined || plugged.some((name) => interfaceFact(name, "carrier") === "1"))
      return undefined;
    // The LAN may be behind a port that does not look like a cable, such as a VPN's tap.
    if (this.#probe.answered !== undefined) return undefined;
    return plugged.length === 0
      ? `${cable} is no longer a port of ${this.#device}`
      : `${cable} has no carrier`;
  }

  /** Tells a dead router from a lost LAN: in a LAN that is still there, some frame arrives. */
  #listenForOthers(): void {
    const count = this.#cables.map((name) => interfaceFact(name, "statistics/rx_packets")).join();
    const isStill = this.#received.count === "" || count === this.#received.count;
    this.#received = { count, ticks: isStill ? this.#received.ticks + 1 : 0 };
    if (this.#ownAddress === undefined) return;
    for (const neighbour of neighbours(this.#device!).slice(0, NEIGHBOURS_ASKED_MAX))
      this.#probe.ask(neighbour, this.#ownAddress);
  }

  #fault(): ExitFault | undefined {
    const remedy = "check that host's cable, switch and network settings";
    if (this.#breakage !== undefined) return { reason: this.#breakage, remedy, isTotal: true };
    if (!this.#mustAnswer || this.#probe.misses < SILENT_MISSES) return undefined;
    const router = `the router ${this.#router}`;
    if (this.#cables.length > 0 && this.#received.ticks >= SILENT_MISSES)
      return {
        reason: `neither ${router} nor any other machine answers on ${this.#device}`,
        remedy,
        isTotal: true,
      };
    return {
      reason: `${router} does not answer on ${this.#device}`,
      remedy: "check the router, and the switches on the way to it",
      isTotal: false,
    };
  }
}
