/**
 * The links of one network on this host. Prevents loops, and enforces which host may use which MAC address
 * (protocol/internals/links.md). The kernel's bridge decides where each frame goes.
 */

import { ClaimTable } from "./claim-table.ts";
import { SecondCopies } from "./floods.ts";
import { announcement, BROADCAST, sourceOf } from "./frames.ts";
import { Link, type LinkEvents, type NewLink } from "./link.ts";
import type { Claim, LinkEnd, LinkReport, NetworkOrder } from "./orders.ts";
import { claimRecord, RECORD, record, releaseRecord } from "./records.ts";

/** Represents this host in the table of MAC claims. */
const HERE = "here";
type Holder = Link | typeof HERE;

/** The bridge ignores a new port for a moment, so the addresses behind it are announced again after these delays. */
const ANNOUNCE_AGAIN_MS = [50, 1_100];
/** While a stale copy of a VM runs here, the bridge's entry for its MAC address is corrected at this interval. */
const CORRECT_EVERY_MS = 10;

export type NetworkEvents = { onChange(): void; onEnd(end: LinkEnd): void };

export class SwitchedNetwork implements LinkEvents {
  readonly #events: NetworkEvents;
  readonly #links = new Map<string, Link>();
  readonly #claims = new ClaimTable<Holder>();
  readonly #secondCopies = new SecondCopies();
  /** This host's valid MAC claims, as last sent to the other hosts. */
  readonly #published = new Map<number, Claim>();
  /** The addresses of this host's guests that another host has claimed with a higher generation. */
  readonly #outdated = new Set<number>();
  #correcting: NodeJS.Timeout | undefined;
  #order: NetworkOrder;

  constructor(order: NetworkOrder, events: NetworkEvents) {
    this.#order = order;
    this.#events = events;
    this.obey(order);
  }

  obey(order: NetworkOrder): void {
    const isSamePlace = order.isTied === this.#order.isTied && order.bridge === this.#order.bridge;
    this.#order = order;
    if (!isSamePlace) this.close("this host's bridge or its attachment to the LAN has changed");
    for (const link of [...this.#links.values()])
      if (!order.admitted.includes(link.peer)) link.close("the other host is no longer in the network");
    // If two guests of this host have one address, one claim stands for both.
    const claimed = new Map(order.claims.map((claim) => [claim.mac, claim]));
    for (const mac of this.#claims.addressesOf(HERE)) if (!claimed.has(mac)) this.onRelease(HERE, mac);
    for (const claim of claimed.values()) {
      if (isSame(claim, this.#claims.claimOf(HERE, claim.mac))) continue;
      this.#claims.add(HERE, claim);
      this.#publish(claim.mac);
    }
  }

  /** Returns why this network does not take the link; undefined if it does. */
  refusalOf({ peer, bridge, isTied, isPeerTied }: NewLink): string | undefined {
    if (!this.#order.admitted.includes(peer)) return "the other host is not in the network";
    if (isTied !== this.#order.isTied || bridge !== this.#order.bridge) return "the network has just changed";
    return isTied && isPeerTied ? "both hosts are attached to the same LAN, so they need no link" : undefined;
  }

  /** Adds a link that has passed `refusalOf`. It replaces an older link with the same host. */
  add(added: NewLink): void {
    this.#links.get(added.peer)?.close("a new connection replaces it");
    const link = new Link(added, this);
    this.#links.set(link.peer, link);
    for (const claim of this.#published.values()) link.send(claimRecord(claim));
    if (!this.#order.isTied && !link.isPeerTied) this.#carry(link);
    this.#chooseUplink();
    this.#events.onChange();
  }

  reports(): LinkReport[] {
    return [...this.#links.values()].map((link) => link.report());
  }

  tick(): void {
    for (const link of [...this.#links.values()]) link.tick(this.#order.wanted.includes(link.peer));
    this.#chooseUplink();
    this.#secondCopies.forgetOld(performance.now());
  }

  /** Closes all links. */
  close(reason: string): void {
    const links = [...this.#links.values()];
    // Clear the list first, or closing the uplink would activate a standby link.
    this.#links.clear();
    for (const link of links) link.close(reason);
  }

  maySend(frame: Buffer): boolean {
    return this.#outdated.size === 0 || !this.#outdated.has(sourceOf(frame));
  }

  mayReceive(link: Link, frame: Buffer): boolean {
    return this.#claims.holdersOf(sourceOf(frame))?.some((holder) => this.#linkTo(holder) === link) ?? true;
  }

  isSecondCopy(link: Link, frame: Buffer): boolean {
    return !this.#order.isTied && this.#secondCopies.isSecond(frame, link.isPeerTied, performance.now());
  }

  onClaim(link: Link, claim: Claim): void {
    this.#claims.add(link, claim);
    this.#publish(claim.mac);
    this.#announce(link, claim.mac);
  }

  onRelease(holder: Holder, mac: number): void {
    this.#claims.remove(holder, mac);
    this.#publish(mac);
  }

  onChosen(link: Link): void {
    if (this.#order.isTied && !link.carries) this.#carry(link);
  }

  onStateChange(): void {
    this.#events.onChange();
  }

  onClose(link: Link, reason: string): void {
    if (this.#links.get(link.peer) === link) this.#links.delete(link.peer);
    for (const mac of this.#claims.addressesOf(link)) this.onRelease(link, mac);
    this.#chooseUplink();
    this.#events.onEnd({ network: this.#order.network, peer: link.peer, reason });
    this.#events.onChange();
  }

  /** The one link through which this host reaches the LAN, if it is not attached to the LAN itself. */
  get #uplink(): Link | undefined {
    for (const link of this.#links.values()) if (link.isPeerTied && link.carries) return link;
    return undefined;
  }

  /** Returns the link that leads to the holder's guests. If the holder is attached to the LAN, that is the uplink. */
  #linkTo(holder: Holder): Link | undefined {
    if (holder === HERE) return undefined;
    if (holder.carries) return holder;
    return holder.isPeerTied ? this.#uplink : undefined;
  }

  /** Keeps the uplink until it falls silent. Then switches to the nearest responsive host attached to the LAN. */
  #chooseUplink(): void {
    const uplink = this.#uplink;
    if (uplink !== undefined && !uplink.isSilent) return;
    const distanceOf = (link: Link): number => link.roundTripMs ?? Number.MAX_VALUE;
    const [nearest] = [...this.#links.values()]
      .filter((link) => link.isPeerTied && !link.isSilent)
      .sort((one, other) => distanceOf(one) - distanceOf(other));
    if (nearest === undefined) return;
    // Close the silent link first, so that two never carry frames at once. `onClose` then chooses again.
    if (uplink !== undefined) uplink.close("another host now provides the link to the LAN");
    else {
      nearest.send(record(RECORD.chosen));
      this.#carry(nearest);
    }
  }

  #carry(link: Link): void {
    link.carry();
    const announceAll = (): void => {
      for (const holder of this.#links.values()) {
        if (this.#linkTo(holder) !== link) continue;
        for (const mac of this.#claims.addressesOf(holder)) this.#announce(holder, mac);
      }
    };
    announceAll();
    for (const delayMs of ANNOUNCE_AGAIN_MS) setTimeout(announceAll, delayMs);
  }

  /** Teaches the bridge, and the switches of a LAN behind it, that the address is behind the holder's link. */
  #announce(holder: Link, mac: number): void {
    if (this.#claims.isValid(holder, mac)) this.#linkTo(holder)?.tap.write(announcement(mac, BROADCAST));
  }

  /** Tells the other hosts if this host's claim on the address has begun, changed, ended or become outdated. */
  #publish(mac: number): void {
    const own = this.#claims.claimOf(HERE, mac);
    const valid = this.#claims.isValid(HERE, mac) ? own : undefined;
    this.#setOutdated(mac, own !== valid);
    if (valid === this.#published.get(mac)) return;
    if (valid === undefined) this.#published.delete(mac);
    else this.#published.set(mac, valid);
    const news = valid === undefined ? releaseRecord(mac) : claimRecord(valid);
    for (const link of this.#links.values()) link.send(news);
  }

  #setOutdated(mac: number, isOutdated: boolean): void {
    if (isOutdated) {
      this.#outdated.add(mac);
      this.#correcting ??= setInterval(() => this.#correctBridge(), CORRECT_EVERY_MS);
    } else if (this.#outdated.delete(mac) && this.#outdated.size === 0) {
      clearInterval(this.#correcting);
      this.#correcting = undefined;
    }
  }

  /**
   * Corrects the bridge's MAC table, which frames from a stale copy of a VM point at this host. Only root could prevent
   * that. The correction is a frame addressed to its own sender: the bridge learns from it, but does not forward it.
   */
  #correctBridge(): void {
    for (const mac of this.#outdated)
      for (const holder of this.#claims.holdersOf(mac) ?? [])
        this.#linkTo(holder)?.tap.write(announcement(mac, mac));
  }
}

function isSame(claim: Claim, known: Claim | undefined): boolean {
  return claim.domain === known?.domain && claim.generation === known.generation;
}
