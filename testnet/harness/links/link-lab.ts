/**
 * Real switch processes, bridges and taps in `Sites`, without daemons: this process gives the orders. A guest is a
 * network namespace, so it moves without any pause.
 *
 *   alpha beta client ── router-home ── internet ── gamma, delta
 *
 * Every host has the bridge `office`. On alpha and beta it is tied to the LAN of their site, 192.168.1.0/24.
 */

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { SwitchClient } from "../../../node/control/switch/switch-client.ts";
import { type Claim, type LinkReport, type NetworkOrder, PID_FILE } from "../../../node/switch/orders.ts";
import { endSwitch, switchFolder } from "../../../node/switch/switch-folder.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import { Sites } from "../../hosts/sites/sites.ts";
import { until } from "../waiting.ts";
import { inside } from "./inside.ts";

export const BRIDGE = "office";
export const TIED: readonly string[] = ["alpha", "beta"];
const HOSTS = [...TIED, "gamma", "delta"];

/** `card` is the guest's port on its host's bridge. */
export type LabGuest = { namespace: string; card: string; mac: string; ip: string };

type Host = { dataDir: string; client: SwitchClient; order: NetworkOrder };

export class LinkLab {
  readonly sites: Sites;
  readonly #folder = mkdtempSync(join(tmpdir(), "sojourn-links-"));
  readonly #hosts = new Map<string, Host>();
  readonly #guests: LabGuest[] = [];

  private constructor(sites: Sites) {
    this.sites = sites;
  }

  static async start({ roundTripMs }: { roundTripMs: number }): Promise<LinkLab> {
    const home = { router: "keep", hosts: [...TIED, "client"] } as const;
    const lab = new LinkLab(
      await Sites.build({ sites: { home }, publicHosts: ["gamma", "delta"], roundTripMs }),
    );
    for (const name of HOSTS) await lab.#addHost(name);
    return lab;
  }

  /** Changes a host's orders. */
  async order(name: string, change: Partial<NetworkOrder>): Promise<void> {
    const host = this.#hosts.get(name)!;
    host.order = { ...host.order, ...change };
    await host.client.order([host.order]);
  }

  /** Links two hosts. `dialler` must be able to reach `listener`. `keys` are those of the two ends. */
  async link(dialler: string, listener: string, keys?: readonly [string, string]): Promise<void> {
    const key = randomBytes(32).toString("hex");
    const [dialled, accepted] = await this.connect(dialler, listener);
    const ends = [
      await this.handOver(dialler, { peer: listener, key: keys?.[0] ?? key, isClient: true }, dialled),
      await this.handOver(listener, { peer: dialler, key: keys?.[1] ?? key, isClient: false }, accepted),
    ];
    const outcomes = await Promise.allSettled(ends.map(({ linked }) => linked));
    const failures = outcomes.flatMap((end) => (end.status === "rejected" ? [`${end.reason}`] : []));
    if (failures.length > 0) throw new Error(failures.join("; "));
  }

  /** Returns both ends of a plain connection. */
  async connect(dialler: string, listener: string): Promise<[Socket, Socket]> {
    const server = createServer({ pauseOnConnect: true });
    const host = this.sites.place(listener).ip;
    await inside(this.sites.namespaceOf(listener), () => once(server.listen(0, host), "listening"));
    const accepted = once(server, "connection");
    const dialled = await inside(this.sites.namespaceOf(dialler), async () => {
      const socket = connect({ host, port: (server.address() as AddressInfo).port }).pause();
      await once(socket, "connect");
      return socket;
    });
    const [socket] = (await accepted) as [Socket];
    server.close();
    return [dialled, socket];
  }

  /** Resolves when the host's switch has the socket. `linked` settles with the end of the handshake. */
  handOver(
    name: string,
    end: { peer: string; key: string; isClient: boolean },
    socket: Socket,
  ): Promise<{ linked: Promise<void> }> {
    const { client, order } = this.#hosts.get(name)!;
    const { network, bridge, isTied } = order;
    return inside(this.sites.namespaceOf(name), async () => {
      const linked = client.handOver({ network, bridge, isTied, way: { kind: "direct" }, ...end }, socket);
      linked.catch(() => undefined);
      await once(socket, "close");
      return { linked };
    });
  }

  report(name: string, peer: string): LinkReport | undefined {
    return this.#hosts.get(name)!.client.links.find((link) => link.peer === peer);
  }

  /** Resolves when the host's bridge passes frames to this many links. */
  async forwarding(name: string, count: number): Promise<void> {
    const ports = (): string[] => this.sites.run(name, ["bridge", "link"]).match(/ sj-.* forwarding/g) ?? [];
    await until(`${count} links of ${name}`, () => (ports().length === count ? true : undefined));
  }

  switchPid(name: string): number {
    return Number(readFileSync(join(switchFolder(this.#hosts.get(name)!.dataDir), PID_FILE), "latin1"));
  }

  dataDir(name: string): string {
    return this.#hosts.get(name)!.dataDir;
  }

  /** Makes a guest with the address 192.168.1.`number`. Guests of one number are copies of one VM. */
  addGuest(host: string, number: number): LabGuest {
    const card = `guest${this.#guests.length}`;
    const namespace = `${this.sites.namespaceOf(host)}-${card}`;
    const guest = {
      namespace,
      card,
      mac: `52:54:00:00:00:${number.toString(16)}`,
      ip: `192.168.1.${number}`,
    };
    execFileSync("ip", ["netns", "add", namespace]);
    this.#guests.push(guest);
    this.sites.ip(host, [
      `link add ${card} type veth peer name eth0 netns ${namespace}`,
      `link set ${card} address fe:54:00:00:00:${this.#guests.length} master ${BRIDGE} up`,
    ]);
    this.ip(guest, [`link set eth0 address ${guest.mac} up`, `addr add ${guest.ip}/24 dev eth0`]);
    return guest;
  }

  /** Runs commands of `ip` in a guest. */
  ip({ namespace }: LabGuest, commands: readonly string[]): void {
    execFileSync("ip", ["-n", namespace, "-batch", "-"], { input: `${commands.join("\n")}\n` });
  }

  async stop(): Promise<void> {
    for (const { client, dataDir } of this.#hosts.values()) {
      client.close();
      await endSwitch(dataDir);
    }
    for (const { namespace } of this.#guests.splice(0)) execFileSync("ip", ["netns", "del", namespace]);
    this.sites.stop();
    rmSync(this.#folder, { recursive: true, force: true });
  }

  async #addHost(name: string): Promise<void> {
    const isTied = TIED.includes(name);
    if (isTied) bridgeToLan(this.sites, name, BRIDGE);
    else this.sites.ip(name, [`link add ${BRIDGE} up type bridge`]);
    const dataDir = join(this.#folder, name);
    mkdirSync(dataDir);
    const client = new SwitchClient({
      dataDir,
      log: NO_LOG,
      onLinks: () => undefined,
      onEnd: () => undefined,
    });
    const order = { network: "office", bridge: BRIDGE, isTied, admitted: HOSTS, wanted: HOSTS, claims: [] };
    this.#hosts.set(name, { dataDir, client, order });
    await client.order([order]);
  }
}

export function claimOf({ mac, ip }: LabGuest, generation: number): Claim {
  return { mac: Number.parseInt(mac.replaceAll(":", ""), 16), domain: `vm-${ip}`, generation };
}

/** Moves a host's card and its address into a new bridge, as on a host that runs VMs in its LAN. */
export function bridgeToLan(sites: Sites, host: string, bridge: string): void {
  sites.ip(host, [
    `link add ${bridge} up type bridge`,
    "addr flush dev eth0",
    `link set eth0 master ${bridge}`,
    `addr add ${sites.place(host).ip}/24 dev ${bridge}`,
    "route add default via 192.168.1.1",
  ]);
}
