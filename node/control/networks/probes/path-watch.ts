/** Watches a network's bridge on this host: whether frames get through the link to the LAN, and the guests' addresses. */

import type { NetworkView, Obstacle, Part } from "../../../../protocol/networks/records.ts";
import { isExit, isStranded, isTied } from "../../../../protocol/networks/roles.ts";
import { addressAt } from "../../../../protocol/networks/subnets.ts";
import { interfaceCalled } from "../../../system/interfaces.ts";
import type { LinkState } from "../../switch/link-plan.ts";
import { OBSTACLE_LENGTH_MAX } from "../signed-record.ts";
import { ArpProbe, type Sender } from "./arp-probe.ts";

/** A new link, or the change to another tied host, may take this long. */
const UNLINKED_TICKS = 4;
/** Longer than a tied host needs to notice that its router is silent, and to name another beacon. */
const SILENT_MISSES = 8;
/** Longer than spanning tree blocks a new link. */
const RELINK_EVERY_MISSES = 60;
/** A guest with several addresses keeps the one that is shown until it has not used that one for this long. */
const ADDRESS_TICKS = 10;
/** How long the address of a guest that is in no host's record is kept. */
const REMEMBERED_TICKS = 60;
/** A bridge ignores a new port for a moment, so the guests are announced several times. */
const ANNOUNCEMENTS = 3;

export type PathDeps = { links(): readonly LinkState[]; nameOf(host: string): string };

type Seen = { address: string; atTick: number; next?: string };

export class PathWatch {
  readonly #deps: PathDeps;
  readonly #probe = new ArpProbe();
  /** By MAC address, also for the guests of other hosts: they may move here, and stay silent. */
  #seen = new Map<string, Seen | undefined>();
  #subject: { part: Part; network: NetworkView } | undefined;
  #ticks = 0;
  #unlinkedTicks = 0;
  #relinkAtMisses = SILENT_MISSES;
  #announcements = 0;

  constructor(deps: PathDeps) {
    this.#deps = deps;
  }

  /** Takes the outcome of a pass. */
  look(part: Part, network: NetworkView): void {
    // The LAN's switches still send the guests' frames to the host that has stood in.
    if (this.#subject && isTied(part) && !isTied(this.#subject.part)) this.#announcements = ANNOUNCEMENTS;
    this.#subject = { part, network };
    this.#probe.use(part.wantsLinks && !part.obstacle ? interfaceCalled(part.definition.name) : undefined);
    const own = new Set(part.guests?.map(({ mac }) => mac));
    const seen = new Map([...own].map((mac) => [mac, this.#seen.get(mac)]));
    for (const { mac, address } of network.parts.flatMap(({ guests = [] }) => guests))
      if (address !== undefined && seen.get(mac) === undefined)
        seen.set(mac, { address, atTick: this.#ticks });
    // During a handover, no host's record has the guest.
    for (const [mac, known] of this.#seen)
      if (!seen.has(mac) && known && this.#ticks - known.atTick < REMEMBERED_TICKS) seen.set(mac, known);
    this.#seen = seen;
  }

  /** Call this every second. */
  tick(): void {
    this.#ticks += 1;
    const uplink = this.#uplink();
    const beacon = uplink && this.#beaconAt(uplink);
    for (const sender of this.#probe.round(beacon)) this.#note(sender);
    this.#unlinkedTicks = this.#needsUplink && uplink === undefined ? this.#unlinkedTicks + 1 : 0;
    if (beacon === undefined && this.#unlinkedTicks === 0) this.#probe.misses = 0;
    if (this.#probe.misses === 0) this.#relinkAtMisses = SILENT_MISSES;
    if (this.#announcements === 0) return;
    this.#announcements -= 1;
    for (const { mac, isRunning } of this.#subject?.part.guests ?? [])
      if (isRunning) this.#probe.announce(mac);
  }

  get findings(): Pick<Part, "through" | "cutOff"> {
    if (!this.#needsUplink) return {};
    const through = this.#uplink();
    const isSilent = this.#probe.misses >= SILENT_MISSES;
    if (through === undefined)
      return isSilent || this.#unlinkedTicks >= UNLINKED_TICKS ? { cutOff: this.#whyUnlinked() } : {};
    if (!isSilent) return { through };
    const reason = `it has a link to ${this.#deps.nameOf(through)}, but ${this.#beaconAt(through)} does not answer through it`;
    return { cutOff: { reason, remedy: "`sojourn doctor` on both hosts looks for the cause" } };
  }

  /** Returns the host whose link is up and leads nowhere, if it is time to replace that link. */
  takeDeadUplink(): string | undefined {
    if (this.#probe.misses < this.#relinkAtMisses) return undefined;
    this.#relinkAtMisses = this.#probe.misses + RELINK_EVERY_MISSES;
    return this.#uplink();
  }

  /** Returns the IPv4 address from which the card has sent ARP frames. */
  addressOf(mac: string): string | undefined {
    const seen = this.#seen.get(mac);
    if (seen?.next !== undefined && this.#ticks - seen.atTick >= ADDRESS_TICKS)
      this.#seen.set(mac, { address: seen.next, atTick: this.#ticks });
    return this.#seen.get(mac)?.address;
  }

  close(): void {
    this.#probe.use(undefined);
  }

  get #needsUplink(): boolean {
    const part = this.#subject?.part;
    return part?.wantsLinks === true && !part.obstacle && !isExit(part) && !isStranded(part);
  }

  /** Returns the host through whose link this one reaches the LAN or the gateway. */
  #uplink(): string | undefined {
    return this.#needsUplink ? this.#linksToExits().find(({ state }) => state === "up")?.peer : undefined;
  }

  #linksToExits(): LinkState[] {
    const { parts, definition } = this.#subject!.network;
    const isListed = (peer: string): boolean => parts.some((part) => part.host === peer && isExit(part));
    // A link knows better than a record, which may be late, whether its other end is tied.
    return this.#deps
      .links()
      .filter(({ peer, isPeerTied }) =>
        definition.subnet ? isListed(peer) : (isPeerTied ?? isListed(peer)),
      );
  }

  #beaconAt(exit: string): string | undefined {
    const { parts, definition } = this.#subject!.network;
    return definition.subnet
      ? addressAt(definition.subnet, 1)
      : parts.find(({ host }) => host === exit)?.beacon;
  }

  #whyUnlinked(): Obstacle {
    const links = this.#linksToExits();
    if (links.length === 0) {
      const reason = this.#subject!.part.definition.subnet
        ? "it finds no gateway"
        : "it finds no host that is tied to the LAN";
      return { reason, remedy: "`sojourn network list` says why" };
    }
    const names = links.map(({ peer }) => this.#deps.nameOf(peer)).sort();
    const cause = links.find(({ reason }) => reason !== undefined)?.reason ?? "no answer yet";
    return {
      reason: `it has no link to ${names.join(" or ")}: ${cause}`.slice(0, OBSTACLE_LENGTH_MAX),
      remedy: "the hosts try again by themselves; `sojourn hosts` shows the way between them",
    };
  }

  #note({ mac, address }: Sender): void {
    if (!this.#seen.has(mac)) return;
    const seen = this.#seen.get(mac);
    if (seen === undefined || seen.address === address) this.#seen.set(mac, { address, atTick: this.#ticks });
    else seen.next = address;
  }
}
