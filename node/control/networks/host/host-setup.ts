/**
 * Reconciles this host's bridges, LAN attachments and gateways with its network settings. Every method is idempotent:
 * it reads the kernel's state and changes only what differs.
 */

import { join } from "node:path";
import { toType } from "../../../../protocol/command-text.ts";
import { messageOf } from "../../../../protocol/errors.ts";
import type {
  ForwardedPort,
  Lease,
  NetworkView,
  Obstacle,
  Part,
} from "../../../../protocol/networks/records.ts";
import { fixedLeasesOf, portText } from "../../../../protocol/networks/reservations.ts";
import { lanMtuOf, latestLeases } from "../../../../protocol/networks/roles.ts";
import { PID_FILE } from "../../../switch/orders.ts";
import { switchFolder } from "../../../switch/switch-folder.ts";
import { interfaceCalled, interfaceFact, listeners } from "../../../system/interfaces.ts";
import type { Log } from "../../../system/log.ts";
import { MTU, OBSTACLE_LENGTH_MAX } from "../signed-record.ts";
import { BridgePorts } from "./bridge-ports.ts";
import {
  aliasOf,
  bridgeOfLan,
  keepBridge,
  keepMtu,
  keepTie,
  keepUnblocked,
  ownBridgeReason,
  refuseForeign,
  type Site,
} from "./bridges.ts";
import { leasesOf } from "./dnsmasq.ts";
import { endForwarding, keepForwarding } from "./forwarding.ts";
import { keepGateway, refuseOverlap } from "./gateway.ts";
import { LibvirtNetworks } from "./libvirt-networks.ts";
import { Hindered } from "./programs.ts";
import { endProcess, networkOfScript, scriptName, UndoScripts } from "./undo-scripts.ts";

export type HostSetupOptions = {
  self: string;
  dataDir: string;
  folder: string;
  libvirtSockets: string;
  /** The daemon's own TCP ports. They are never forwarded, although it does not listen yet during its first pass. */
  ownPorts?: readonly number[];
  log: Log;
};

export type Care = {
  /** Also run the checks that need an external program, such as for libvirt and firewall rules. */
  isThorough: boolean;
  /** No event has asked for this pass. */
  isRoutine?: boolean;
};

const DNSMASQ_PORTS = ["53/tcp", "53/udp", "67/udp"];

export class HostSetup {
  readonly libvirt: LibvirtNetworks;
  readonly ports: BridgePorts;
  readonly #options: HostSetupOptions;
  readonly #scripts: UndoScripts;
  /** By network: what the last check of libvirt's network has found. */
  readonly #libvirtChecks = new Map<string, Obstacle | undefined>();
  /** By network: the last leases that any gateway has published. A gateway that steps down withdraws them. */
  readonly #leases = new Map<string, readonly Lease[]>();
  /** By network: the forwarded ports that this host used itself at the last thorough pass. */
  readonly #busyPorts = new Map<string, string[]>();
  #hasWokenLibvirt = false;

  constructor(options: HostSetupOptions) {
    this.#options = options;
    this.#scripts = new UndoScripts(join(options.folder, "undo"));
    this.ports = new BridgePorts(join(options.folder, "ports.json"), options.log);
    this.libvirt = new LibvirtNetworks(options.libvirtSockets, this.#scripts);
  }

  /** Whether this host still has configuration for a network that is not in `parts`. */
  hasOthers(parts: readonly Part[]): boolean {
    return this.#scriptsOfOthers(parts).length > 0;
  }

  /** Whether Sojourn stopped this host's own libvirt network, and a user has since asked to have it back. */
  owesLibvirt({ id, isAttached }: Part): boolean {
    return !isAttached && this.#scripts.has(scriptName("6-libvirt-start", id));
  }

  /** Undoes all changes for networks that are not in `parts`. Throws Hindered. */
  async undoOthers(parts: readonly Part[]): Promise<void> {
    for (const name of this.#scriptsOfOthers(parts)) await this.#scripts.undo(name);
  }

  /** Creates the network's bridge. Returns the reason if that fails. `before`: the previous call's result. */
  bridge(part: Part, care: Care, before: Obstacle | undefined): Promise<Obstacle | undefined> {
    const { lan, definition } = part;
    const site = this.#siteOf(part);
    return obstacleOf(async () => {
      if (before?.isOtherLan && !part.isAttached) keepNameFree(part, before);
      if (lan !== undefined && definition.libvirt !== undefined && care.isThorough)
        await this.#wakeLibvirt(lan.bridge);
      if (lan?.bridge === site.name) return void bridgeOfLan(site.name);
      const make = async (): Promise<void> => {
        refuseForeign(site, {
          hasLan: definition.subnet === undefined,
          isCreator: definition.createdBy === site.self,
        });
        await this.#refuseLibvirtsName(part);
        await keepBridge(site, this.#scripts);
      };
      if (lan === undefined && definition.libvirt !== undefined) await this.#followLibvirt(part, make, care);
      await make();
    });
  }

  /** Returns any known reason why this host cannot attach to the LAN or be the gateway. Changes nothing. */
  exitObstacle({ lan, definition: { name, subnet } }: Part): Promise<Obstacle | undefined> {
    return obstacleOf(async () => {
      if (lan !== undefined) bridgeOfLan(lan.bridge);
      if (subnet !== undefined) refuseOverlap({ name, subnet });
    });
  }

  /** Connects the network's bridge to the LAN. Returns the reason if that fails. */
  tie(part: Part): Promise<Obstacle | undefined> {
    const [site, bridge] = [this.#siteOf(part), part.lan!.bridge];
    return obstacleOf(async () => {
      if (part.definition.libvirt !== undefined) await keepUnblocked(site, bridge, this.#scripts);
      if (bridge !== site.name) await keepTie(site, bridge, this.#scripts);
    });
  }

  /** Disconnects the network's bridge from the LAN. Throws Hindered. */
  async untie({ id }: Part): Promise<void> {
    await this.#scripts.undo(scriptName("3-spanning-tree", id));
    await this.#scripts.undo(scriptName("3-tie", id));
  }

  /** Gives the network's bridge the LAN's MTU, and mends its ports. Returns the MTU. */
  async keepPorts({ lan, definition: { name } }: Part, network: NetworkView, care: Care): Promise<number> {
    const mtuOf = (bridge: string): number | undefined => Number(interfaceFact(bridge, "mtu")) || undefined;
    const mtu = Math.min(
      MTU.max,
      (lan && mtuOf(lan.bridge)) ?? lanMtuOf(network) ?? mtuOf(name) ?? MTU.usual,
    );
    // Ignore a failure: the bridge has just been deleted, and the next pass makes it anew.
    if (lan?.bridge !== name) await keepMtu(name, mtu).catch(() => undefined);
    // Reading each port is costly with many VMs, and the kernel reports their changes.
    if (!care.isRoutine || this.ports.hasFailures) await this.ports.keep(name);
    return mtu;
  }

  /** Remembers the gateway's leases, in case this host takes over. */
  noteLeases(network: NetworkView): void {
    const leases = latestLeases(network);
    if (leases !== undefined) this.#leases.set(network.id, leases);
  }

  /** Whether this host has been the network's gateway since it booted, and still is. */
  isGateway({ id }: Part): boolean {
    return this.#scripts.has(scriptName("1-gateway", id));
  }

  /** Makes this host the gateway. Returns the reason if that fails. */
  gateway(part: Part, network: NetworkView, care: Care): Promise<Obstacle | undefined> {
    const { id, definition } = part;
    return obstacleOf(async () => {
      const wanted = fixedLeasesOf(network);
      if (care.isThorough || !this.isGateway(part))
        this.#busyPorts.set(id, this.#busyAmong(wanted.flatMap(({ ports }) => ports.map(portText))));
      const isFree = (port: ForwardedPort): boolean => !this.#busyPorts.get(id)?.includes(portText(port));
      const fixed = wanted.map((lease) => ({ ...lease, ports: lease.ports.filter(isFree) }));
      const dhcp = {
        subnet: definition.subnet!,
        folder: this.#options.folder,
        fixed,
        inherited: this.#leases.get(id) ?? [],
      };
      await keepGateway({ ...this.#siteOf(part), ...dhcp }, this.#scripts, care);
      await keepForwarding(this.#scripts, care);
    });
  }

  /** Returns what this host publishes as the gateway. */
  gatewayFacts({ id }: Part): Pick<Part, "leases" | "busyPorts"> {
    const busyPorts = this.#busyPorts.get(id) ?? [];
    return {
      leases: leasesOf({ id, folder: this.#options.folder }),
      ...(busyPorts.length > 0 && { busyPorts }),
    };
  }

  /** Stops acting as the network's gateway. Throws Hindered. */
  endGateway({ id }: Part): Promise<void> {
    return this.#scripts.undo(scriptName("1-gateway", id));
  }

  /** Turns forwarding off again where it was turned on for the gateways. Throws Hindered. */
  endForwarding(): Promise<void> {
    return endForwarding(this.#scripts);
  }

  /** Writes or deletes the undo script that stops the switch process. Call it before links start and after they end. */
  async noteSwitch({ isWanted }: { isWanted: boolean }): Promise<void> {
    const script = scriptName("0-switch", "all");
    if (!isWanted) return this.#scripts.forget(script);
    const folder = switchFolder(this.#options.dataDir);
    if (!this.#scripts.has(script))
      await this.#scripts.write(script, endProcess(join(folder, PID_FILE), folder));
  }

  /** Returns those of the ports that this host uses. A forwarded port must not take over its SSH, for example. */
  #busyAmong(ports: readonly string[]): string[] {
    if (ports.length === 0) return [];
    const used = new Set([
      ...DNSMASQ_PORTS,
      ...(this.#options.ownPorts ?? []).map((port) => portText({ port, protocol: "tcp" })),
      ...(["tcp", "udp"] as const).flatMap((protocol) =>
        listeners(protocol).map(({ port }) => portText({ port, protocol })),
      ),
    ]);
    return ports.filter((port) => used.has(port));
  }

  /** Sends libvirt a query, which makes it start its networks. Only the first call waits for the answer. */
  async #wakeLibvirt(bridge: string): Promise<void> {
    if (interfaceCalled(bridge) !== undefined) return;
    if (this.#hasWokenLibvirt && !this.libvirt.isAnswering()) return;
    this.#hasWokenLibvirt = true;
    await this.libvirt.ownerOf(bridge).catch(() => undefined);
  }

  /**
   * Throws Hindered if a stopped libvirt network uses the same bridge name, because that network could then never
   * start. Call this before first creating the bridge.
   */
  async #refuseLibvirtsName({ id, definition: { name, libvirt, createdBy } }: Part): Promise<void> {
    if (this.#scripts.text(scriptName("5-bridge", id)) !== undefined) return;
    const owner = await this.libvirt.ownerOf(name, { orStopped: true }).catch(() => undefined);
    if (owner === undefined || owner === libvirt) return;
    // A refused `network create` leaves no network to attach to.
    const orCreate =
      createdBy === this.#options.self ? ", or repeat `sojourn network create` if that was refused" : "";
    throw new Hindered({
      reason: `libvirt's stopped network ${owner} has a bridge ${name} there`,
      remedy: `create the network under another name; or delete the definition of libvirt's network with ${toType`virsh net-undefine ${owner}`} there, and then run ${toType`sojourn network attach ${name}`}${orCreate}`,
      isOtherLan: true,
    });
  }

  async #followLibvirt(part: Part, makeBridge: () => Promise<void>, { isThorough }: Care): Promise<void> {
    const [site, libvirt] = [this.#siteOf(part), part.definition.libvirt!];
    const isMade = (): boolean => interfaceCalled(site.name)?.alias === aliasOf(site);
    // libvirt may hang, so wait for its answer only before the bridge is first made.
    const isFirst = this.#libvirtChecks.get(part.id) === undefined && !isMade();
    if (isFirst || (isThorough && this.libvirt.isAnswering())) {
      const found = await obstacleOf(async () => {
        if (!(await this.libvirt.makeWay(site, libvirt, part))) return;
        await makeBridge();
        await this.libvirt.lead(site, libvirt);
      });
      // A libvirt that restarts is no reason to cut off the guests that run on the bridge.
      const isPassing = found?.isOtherLan === undefined && isMade();
      if (found !== undefined && isPassing)
        this.#options.log.warn("libvirt's network could not be checked", { network: site.name, ...found });
      this.#libvirtChecks.set(part.id, isPassing ? undefined : found);
    }
    const obstacle = this.#libvirtChecks.get(part.id);
    if (obstacle !== undefined) throw new Hindered(obstacle);
  }

  #scriptsOfOthers(parts: readonly Part[]): string[] {
    return this.#scripts.names().filter((name) => {
      const network = networkOfScript(name);
      const part = parts.find(({ id }) => id === network);
      return network !== undefined && (part === undefined || this.#isOfFormerKey(part));
    });
  }

  /** Whether this host has made the network's bridge under another key: it was revoked, and has joined again. */
  #isOfFormerKey(part: Part): boolean {
    return this.#scripts.text(scriptName("5-bridge", part.id))?.includes(this.#options.self) === false;
  }

  #siteOf({ id, definition }: Part): Site {
    return { id, name: definition.name, self: this.#options.self };
  }
}

/**
 * Throws Hindered if the name belongs to a host bridge or libvirt network that is briefly missing, at boot or during a
 * restart. A new bridge of that name would block its return, or get its network card and form a loop.
 */
function keepNameFree({ definition: { name, libvirt } }: Part, before: Obstacle): void {
  if (libvirt !== undefined) throw new Hindered(before);
  if (interfaceCalled(name) !== undefined) return;
  if (before.reason !== ownBridgeReason(name)) throw new Hindered(before);
  throw new Hindered({
    reason: `its own bridge ${name} is missing`,
    remedy: `if it was removed on purpose, run ${toType`sojourn network attach ${name}`} there`,
    isOtherLan: true,
  });
}

/** Runs `work`. If it fails, returns the reason in a form that fits into a network record. */
async function obstacleOf(work: () => Promise<void>): Promise<Obstacle | undefined> {
  try {
    await work();
    return undefined;
  } catch (error) {
    const remedy = "`sojourn doctor` checks what networks need";
    const found = error instanceof Hindered ? error.obstacle : { reason: messageOf(error), remedy };
    const short = (text: string): string => text.slice(0, OBSTACLE_LENGTH_MAX);
    return { ...found, reason: short(found.reason), remedy: short(found.remedy) };
  }
}
