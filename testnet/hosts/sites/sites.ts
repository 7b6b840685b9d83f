/**
 * Builds sites behind NAT, and public hosts, in network namespaces. Nothing leads out of them, so their addresses can
 * look public. Needs root, `ip`, `nft` and `conntrack`.
 *
 *   a1 a2 ── router-a ─────────────────┐
 *   b1 b2 ── router-b ── carrier-b ────┼── internet ── hub
 *   c1 c2 ── router-c ─────────────────┘
 *
 * Every site has the LAN 192.168.1.0/24, as real homes do: the bridge `lan` in its router, which is 192.168.1.1. The
 * hosts of the first site are .11, .12 and so on, those of the second .21, .22. Uplink N is 11.0.N.2 outside. Every
 * host's card is `eth0`.
 */

import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { join } from "node:path";
import { frameBytesAt } from "../../bench/wan/far-link.ts";
import { type Place, watchOurEnd } from "../../harness/cluster.ts";
import { environmentOf } from "../../harness/executable.ts";
import { within } from "../../harness/waiting.ts";
import { END_SILENCE_RULES, type RouterKind, routerRules, SILENCE_RULES } from "./routers.ts";
import type { Wire } from "./wires.ts";

export type Site = {
  router: RouterKind;
  /** A second router between the site's own and the internet, like a carrier's NAT. */
  carrier?: RouterKind;
  /** The machines on the LAN, at most nine. Not each needs to run a daemon. */
  hosts: readonly string[];
  /** Gives the hosts global IPv6 addresses behind a stateful firewall. The public hosts then have IPv6, too. */
  hasIpv6?: boolean;
};

export type Layout = {
  sites: Readonly<Record<string, Site>>;
  publicHosts?: readonly string[];
  /**
   * The round trip between any two sites or public hosts; 40 by default. With 0, the uplinks are plain cables, which
   * cost no processor time, and which `shape` cannot change.
   */
  roundTripMs?: number;
};

/** The rate of an uplink in each direction, and the share of frames that it loses. */
export type Shape = { bitsPerSecond?: number; lossShare?: number };

/** The link from a site or a public host to the internet. `machine` and `card` are its near end. */
type Uplink = { number: number; machine: string; card: string; lastOctet: number };

const INTERNET = "internet";
const ROUND_TRIP_MS = 40;
const UNLIMITED_BITS_PER_SECOND = 1e12;
const WIRE_TIMEOUT_MS = 60_000;

export class Sites {
  readonly layout: Layout;
  readonly #prefix = `sjs${process.pid}-${randomBytes(2).toString("hex")}`;
  readonly #machines: string[] = [];
  readonly #uplinks = new Map<string, Uplink>();
  readonly #addresses = new Map<string, { ipv4: string; ipv6: string }>();
  readonly #onExit = (): void => this.stop();
  #wires: ChildProcess | undefined;

  private constructor(layout: Layout) {
    this.layout = layout;
  }

  /** Builds the namespaces. `stop` removes them with all their processes, and so does the end of this process. */
  static async build(layout: Layout): Promise<Sites> {
    const sites = new Sites(layout);
    watchOurEnd();
    process.once("exit", sites.#onExit);
    try {
      sites.#addRouter(INTERNET);
      for (const [name, site] of Object.entries(layout.sites)) await sites.#addSite(name, site);
      for (const name of layout.publicHosts ?? []) await sites.#addPublicHost(name);
      return sites;
    } catch (error) {
      sites.stop();
      throw error;
    }
  }

  /** The public hosts, then the hosts of the sites. */
  get hosts(): string[] {
    const { publicHosts = [], sites } = this.layout;
    return [...publicHosts, ...Object.values(sites).flatMap(({ hosts }) => hosts)];
  }

  /** Returns the network namespace of a machine: a host, `router-SITE`, `carrier-SITE` or `internet`. */
  namespaceOf(machine: string): string {
    if (!this.#machines.includes(machine)) throw new Error(`there is no machine ${machine} in these sites`);
    return `${this.#prefix}-${machine}`;
  }

  /** Returns the words that make a command line run on a machine. */
  within(machine: string): string[] {
    return ["ip", "netns", "exec", this.namespaceOf(machine)];
  }

  /** Returns a host's own IPv4 address, and the way into its namespace. */
  place(host: string): Place {
    return { within: this.within(host), ip: this.#addresses.get(host)!.ipv4 };
  }

  ipv6Of(host: string): string {
    return this.#addresses.get(host)!.ipv6;
  }

  /** Returns the IPv4 address that the internet sees of a site or a public host. */
  outerAddressOf(name: string): string {
    const { number, lastOctet } = this.#uplinkOf(name);
    return `11.0.${number}.${lastOctet}`;
  }

  /** Runs a short command on a machine, and returns what it prints. */
  run(machine: string, command: readonly string[], input = ""): string {
    return ip([...this.within(machine).slice(1), ...command], input);
  }

  /** Runs commands of `ip` on a machine, for example `link add br0 type bridge`. */
  ip(machine: string, commands: readonly string[]): void {
    ip(["-n", this.namespaceOf(machine), "-batch", "-"], `${commands.join("\n")}\n`);
  }

  /** Returns the ids of all processes on a machine. */
  pids(machine: string): number[] {
    return ip(["netns", "pids", this.namespaceOf(machine)])
      .split("\n")
      .filter(Boolean)
      .map(Number);
  }

  /** Replaces the rules of a site's own router. Open connections keep their ports until `forget`. */
  setRouter(site: string, kind: RouterKind): void {
    const firstHost = this.place(this.layout.sites[site]!.hosts[0]!).ip;
    this.#nft(`router-${site}`, routerRules(kind, firstHost));
  }

  /** Makes a site's routers forget all connections, as a restart does. Their further packets are dropped. */
  forget(site: string): void {
    for (const router of new Set([`router-${site}`, this.#uplinkOf(site).machine])) {
      this.run(router, ["conntrack", "-F"]);
    }
  }

  /** Gives a site another outer IPv4 address, as a provider does at night, and returns it. */
  renumber(site: string): string {
    const uplink = this.#uplinkOf(site);
    const old = this.outerAddressOf(site);
    uplink.lastOctet += 1;
    this.ip(uplink.machine, [
      `addr del ${old}/24 dev ${uplink.card}`,
      `addr add ${this.outerAddressOf(site)}/24 dev ${uplink.card}`,
      `route replace default via 11.0.${uplink.number}.1`,
    ]);
    this.forget(site);
    return this.outerAddressOf(site);
  }

  /** Sets the rate and the loss of the uplink of a site or a public host. What `shape` leaves out has no limit. */
  async shape(
    name: string,
    { bitsPerSecond = UNLIMITED_BITS_PER_SECOND, lossShare = 0 }: Shape,
  ): Promise<void> {
    if (this.#wires === undefined) throw new Error("uplinks with a round trip of 0 have no rate and no loss");
    const { number, machine, card } = this.#uplinkOf(name);
    await this.#setWire(number, { bitsPerSecond, lossShare });
    const frames = `gso_max_size ${frameBytesAt(bitsPerSecond)}`;
    this.ip(INTERNET, [`link set to${number} ${frames}`]);
    this.ip(machine, [`link set ${card} ${frames}`]);
    for (const host of this.layout.sites[name]?.hosts ?? []) this.ip(host, [`link set eth0 ${frames}`]);
  }

  /** Cuts a machine off silently. Its processes run on. For a whole site, name its router. */
  unplug(machine: string): void {
    this.#nft(machine, SILENCE_RULES);
  }

  /** Undoes `unplug`, and the network's part of `cutPower`. */
  plugIn(machine: string): void {
    this.#nft(machine, END_SILENCE_RULES);
  }

  /** Cuts a machine off, and kills its processes, guests included. No peer gets a last packet. */
  cutPower(machine: string): void {
    this.unplug(machine);
    this.#killAll(machine);
  }

  /** May be called more than once. */
  stop(): void {
    process.off("exit", this.#onExit);
    for (const machine of this.#machines) this.#killAll(machine);
    for (const machine of this.#machines.splice(0)) ip(["netns", "del", `${this.#prefix}-${machine}`]);
  }

  async #addSite(name: string, { router: kind, carrier, hosts, hasIpv6 = false }: Site): Promise<void> {
    if (carrier !== undefined && hasIpv6) throw new Error("a site behind a carrier's NAT has no IPv6 here");
    const router = `router-${name}`;
    const outermost = carrier === undefined ? router : `carrier-${name}`;
    this.#addRouter(router);
    if (carrier !== undefined) this.#addCarrier(outermost, router, carrier);
    const number = await this.#addUplink(name, { machine: outermost, card: "wan", hasIpv6 });
    const prefix = `2001:db8:${number}:1:`;
    this.ip(router, ["link add lan up type bridge", "addr add 192.168.1.1/24 dev lan"]);
    if (hasIpv6) {
      this.ip(router, [`addr add ${prefix}:1/64 dev lan`]);
      this.ip(INTERNET, [`route add ${prefix}:/64 via 2001:db8:${number}::2`]);
    }
    for (const [index, host] of hosts.entries()) {
      const last = 10 * number + index + 1;
      const own = { ipv4: `192.168.1.${last}`, ipv6: `${prefix}:${last}` };
      this.#addMachine(host);
      this.#addresses.set(host, own);
      this.#addCable([router, `port${index}`], [host, "eth0"]);
      this.ip(router, [`link set port${index} master lan`]);
      this.ip(host, [`addr add ${own.ipv4}/24 dev eth0`, "route add default via 192.168.1.1"]);
      if (hasIpv6) this.ip(host, [`addr add ${own.ipv6}/64 dev eth0`, `route add ::/0 via ${prefix}:1`]);
    }
    this.setRouter(name, kind);
  }

  #addCarrier(carrier: string, router: string, kind: RouterKind): void {
    this.#addRouter(carrier);
    this.#addCable([carrier, "inner"], [router, "wan"]);
    this.ip(carrier, ["addr add 100.64.0.1/24 dev inner"]);
    this.ip(router, ["addr add 100.64.0.2/24 dev wan", "route add default via 100.64.0.1"]);
    this.#nft(carrier, routerRules(kind, "100.64.0.2"));
  }

  async #addPublicHost(name: string): Promise<void> {
    const hasIpv6 = Object.values(this.layout.sites).some((site) => site.hasIpv6);
    this.#addMachine(name);
    const number = await this.#addUplink(name, { machine: name, card: "eth0", hasIpv6 });
    this.#addresses.set(name, { ipv4: this.outerAddressOf(name), ipv6: `2001:db8:${number}::2` });
  }

  /** Connects a machine to the internet, and returns the uplink's number. */
  async #addUplink(
    name: string,
    { machine, card, hasIpv6 }: { machine: string; card: string; hasIpv6: boolean },
  ): Promise<number> {
    const number = this.#uplinks.size + 1;
    const far = `to${number}`;
    this.#uplinks.set(name, { number, machine, card, lastOctet: 2 });
    if (this.layout.roundTripMs === 0) this.#addCable([INTERNET, far], [machine, card]);
    else {
      await this.#setWire(number, { bitsPerSecond: UNLIMITED_BITS_PER_SECOND, lossShare: 0 });
      this.ip(INTERNET, [`link set ${far} up`, `link set near${number} netns ${this.namespaceOf(machine)}`]);
      this.ip(machine, [`link set near${number} name ${card}`, `link set ${card} up`]);
    }
    this.ip(INTERNET, [`addr add 11.0.${number}.1/24 dev ${far}`]);
    this.ip(machine, [`addr add 11.0.${number}.2/24 dev ${card}`, `route add default via 11.0.${number}.1`]);
    if (hasIpv6) {
      const prefix = `2001:db8:${number}:`;
      this.ip(INTERNET, [`addr add ${prefix}:1/64 dev ${far}`]);
      this.ip(machine, [`addr add ${prefix}:2/64 dev ${card}`, `route add ::/0 via ${prefix}:1`]);
    }
    return number;
  }

  async #setWire(number: number, shape: Required<Shape>): Promise<void> {
    this.#wires ??= this.#startWires();
    // A frame passes two uplinks, so each has half of the round trip.
    const roundTripMs = (this.layout.roundTripMs ?? ROUND_TRIP_MS) / 2;
    const wire: Wire = { taps: [`to${number}`, `near${number}`], link: { ...shape, roundTripMs } };
    this.#wires.send(wire);
    await within("the process that carries the uplinks", once(this.#wires, "message"), WIRE_TIMEOUT_MS);
  }

  #startWires(): ChildProcess {
    const { sites, publicHosts = [] } = this.layout;
    // Each tap needs a thread that waits for its frames.
    const threads = 2 * (Object.keys(sites).length + publicHosts.length) + 2;
    const program = [process.execPath, join(import.meta.dirname, "wires.ts")];
    // Real wires do not slow down when the hosts are busy.
    return spawn("nice", ["-n", "-10", ...this.within(INTERNET), ...program], {
      stdio: ["ignore", "ignore", "inherit", "ipc"],
      env: { ...environmentOf(), UV_THREADPOOL_SIZE: `${threads}` },
    });
  }

  #addCable([one, card]: [string, string], [other, otherCard]: [string, string]): void {
    this.ip(one, [`link add ${card} up type veth peer name ${otherCard} netns ${this.namespaceOf(other)}`]);
    this.ip(other, [`link set ${otherCard} up`]);
  }

  #addMachine(name: string, settings: readonly string[] = []): void {
    ip(["netns", "add", `${this.#prefix}-${name}`]);
    this.#machines.push(name);
    this.ip(name, ["link set lo up"]);
    // Addresses are usable at once if the kernel does not look for duplicates first.
    this.run(name, ["sysctl", "-qw", "net.ipv6.conf.default.accept_dad=0", ...settings]);
  }

  #addRouter(name: string): void {
    // A lenient router would take up a connection that it has forgotten at its next packet.
    const strict = "net.netfilter.nf_conntrack_tcp_loose=0";
    this.#addMachine(name, ["net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", strict]);
  }

  #nft(machine: string, rules: string): void {
    this.run(machine, ["nft", "-f", "-"], rules);
  }

  #uplinkOf(name: string): Uplink {
    const uplink = this.#uplinks.get(name);
    if (uplink === undefined) throw new Error(`${name} is neither a site nor a public host`);
    return uplink;
  }

  #killAll(machine: string): void {
    // Search several times: a process may start another one before it is killed.
    for (let left = 100; left > 0; left--) {
      const found = this.pids(machine);
      if (found.length === 0) return;
      for (const pid of found) {
        try {
          process.kill(pid, "SIGKILL");
        } catch {
          // The process has just ended.
        }
      }
    }
  }
}

function ip(args: readonly string[], input = ""): string {
  const env = { ...process.env, PATH: `${process.env.PATH ?? ""}:/usr/sbin:/sbin` };
  return execFileSync("ip", args, { stdio: "pipe", input, env, encoding: "utf8" });
}
