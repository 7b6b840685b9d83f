/**
 * Lets every host with a copy know a VM's doubts, because the VM's host may be lost next (CHECKS.md §24.9).
 *
 *    a host with a copy ── `doubt` ──▶ the VM's host ── `doubts` ──▶ all hosts with a copy
 *
 * A host reports the doubts that it has found, and those that a former owner has told it. Both requests are repeated
 * until they are answered.
 */

import { isDeepStrictEqual } from "node:util";
import { backOffMs } from "../../../protocol/back-off.ts";
import { KeyedLock, untilAborted } from "../../../storage/queues.ts";
import type { ControlSide } from "../../ipc/control-side.ts";
import type { DataDeps } from "../deps.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { wait } from "../transfer/stall-watch.ts";
import type { CheckLinks } from "./check-links.ts";
import { type Doubts, joined } from "./doubts.ts";
import { domainsWithKeptBlocks, doubtsOfKept } from "./kept-blocks.ts";
import { openDoubts } from "./open-doubts.ts";
import type { Doubt } from "./requests.ts";

type Deps = DataDeps<"self" | "metadata" | "paths" | "clock" | "log"> & {
  domains: HostDomains;
  doubts: Doubts;
  control: Pick<ControlSide, "holdersOf">;
  /** Returns new connections for the requests about doubts. */
  links(): CheckLinks;
};

/** The exchange of one VM's doubts with one host. `told`: the last list that the host has received. */
type Contact = {
  told?: readonly Doubt[];
  failures: number;
  retryAtMs: number;
  asking?: Promise<void> | undefined;
};

const ROUND_MS = 2_000;
const INTRODUCTION_MS = 3_000;
const RETRY = { firstMs: 1_000, maxMs: 60_000 };
/** How often the VM's host reads the blocks in doubt, to notice that the guest has overwritten them. */
const REREAD_MS = 60_000;

export class DoubtSharing {
  readonly #deps: Deps;
  readonly #stopping: AbortSignal;
  /** By VM, and then by host. */
  readonly #contacts = new Map<string, Map<string, Contact>>();
  /** By VM: a report and the list that answers it take turns, so that neither undoes the other. */
  readonly #locks = new KeyedLock();
  readonly #pending = new Set<Promise<void>>();

  constructor(deps: Deps, stopping: AbortSignal) {
    this.#deps = deps;
    this.#stopping = stopping;
  }

  /** Takes up the conflicts that a crash or an earlier version has left, and shares all doubts until the daemon stops. */
  start(): void {
    void this.#track(this.#rounds());
  }

  async idle(): Promise<void> {
    while (this.#pending.size > 0) await Promise.all(this.#pending);
  }

  /** Stores doubts that this host has found. Waits for the VM's host to store them too, if that answers. Never rejects. */
  async raise(domain: string, found: readonly Doubt[]): Promise<void> {
    if (found.length === 0) return;
    await this.#deps.doubts.add(domain, found);
    await this.#track(this.#reread(domain));
    await this.share(domain);
  }

  /** Sends what other hosts have to hear now. Waits only for the VM's host. Never rejects. */
  share(domain: string): Promise<void> {
    for (const contact of this.#contacts.get(domain)?.values() ?? []) contact.retryAtMs = -Infinity;
    return this.#track(this.#share(domain));
  }

  /** Tells a host that is about to get the VM's disks. This host has the VM. Waits only briefly, and never rejects. */
  async introduce(domain: string, host: string): Promise<void> {
    if (this.#deps.doubts.of(domain).length === 0) return;
    this.#contacts.get(domain)?.delete(host);
    // Ignore the timeout: the rounds tell the host when it has a copy.
    await untilAborted(this.#tellOne(domain, host), AbortSignal.timeout(INTRODUCTION_MS)).catch(
      () => undefined,
    );
  }

  /** Takes the report of a host with a copy. This host has the VM. */
  async reported(domain: string, host: string, found: readonly Doubt[]): Promise<void> {
    await this.#deps.doubts.add(domain, found);
    await this.#reread(domain);
    this.#contacts.get(domain)?.delete(host);
    // Soon after an adoption, `share` may not know of that host's copy. Do not wait: the host takes no list while it reports.
    void this.#tellOne(domain, host);
    await this.share(domain);
  }

  /** Takes the list of the VM's host. Keeps the doubts that it has not heard of yet. */
  told(domain: string, owner: string, doubts: readonly Doubt[]): Promise<void> {
    return this.#locks.run(domain, () =>
      this.#deps.doubts.change(domain, (list) => {
        if (list !== undefined && list.owner !== owner) return { doubts: joined(list.doubts, doubts) };
        return doubts.length === 0 ? undefined : { owner, doubts };
      }),
    );
  }

  async #rounds(): Promise<void> {
    const { doubts, paths, clock } = this.#deps;
    const takeUp = async (): Promise<void> => {
      for (const domain of await domainsWithKeptBlocks(paths))
        await doubts.add(domain, await doubtsOfKept(paths, domain));
    };
    await this.#track(takeUp());
    for (let readAtMs = -Infinity; !this.#stopping.aborted; await wait(ROUND_MS, this.#stopping)) {
      if (clock.nowMs() - readAtMs >= REREAD_MS) {
        readAtMs = clock.nowMs();
        for (const domain of doubts.domains) await this.#track(this.#reread(domain));
      }
      for (const domain of doubts.domains) void this.#track(this.#share(domain));
    }
  }

  /** Lets the VM's host end the doubts about blocks that were overwritten. */
  async #reread(domain: string): Promise<void> {
    const { metadata, self } = this.#deps;
    if ((await metadata.domains.get(domain))?.owner === self) await openDoubts(this.#deps, domain);
  }

  async #share(domain: string): Promise<void> {
    const { doubts, metadata, control, self } = this.#deps;
    if (doubts.listOf(domain) === undefined || this.#stopping.aborted) return;
    const record = await metadata.domains.get(domain);
    if (record === undefined || record.state === "gone") return this.#forget(domain);
    const { owner, hosts } = await control.holdersOf(domain);
    if (record.owner === self) return this.#tell(domain, hosts);
    for (const contact of this.#contacts.get(domain)?.values() ?? []) delete contact.told;
    if (doubts.of(domain).length === 0) return this.#forget(domain, { ifEmpty: true });
    if (owner === undefined || owner === self) return;
    if (doubts.listOf(domain)?.owner !== owner) await this.#report(domain, owner);
    // The VM's host tells only the hosts with a copy when a doubt ends.
    else if ((await metadata.vbds.list(domain)).length === 0) await this.#forget(domain);
  }

  #report(domain: string, owner: string): Promise<void> {
    const { doubts } = this.#deps;
    return this.#ask(domain, owner, (links) =>
      this.#locks.run(domain, async () => {
        // Report again if a check has added doubts meanwhile.
        for (let sent = doubts.listOf(domain); sent && sent.owner !== owner; sent = doubts.listOf(domain)) {
          await links.ask(owner, "doubt", { domain, doubts: sent.doubts });
          await doubts.change(domain, (list) => (list === sent ? list && { ...list, owner } : list));
        }
      }),
    );
  }

  /** Begins to tell each host that has another list. */
  async #tell(domain: string, hosts: readonly string[]): Promise<void> {
    const { doubts, self } = this.#deps;
    const isUntold = (host: string): boolean =>
      host !== self && !isDeepStrictEqual(this.#contactOf(domain, host).told, doubts.of(domain));
    const untold = hosts.filter(isUntold);
    if (untold.length === 0 && doubts.of(domain).length === 0) return this.#forget(domain, { ifEmpty: true });
    for (const host of untold) void this.#tellOne(domain, host);
  }

  #tellOne(domain: string, host: string): Promise<void> {
    const { doubts, metadata } = this.#deps;
    return this.#ask(domain, host, async (links, contact) => {
      for (let list = doubts.of(domain); !isDeepStrictEqual(contact.told, list); list = doubts.of(domain)) {
        const generation = (await metadata.domains.get(domain))?.generation;
        await links.ask(host, "doubts", { domain, generation, doubts: list });
        contact.told = list;
      }
    });
  }

  /** Runs `ask`, unless the host is being asked, or has failed a moment ago. Never rejects. */
  async #ask(
    domain: string,
    host: string,
    ask: (links: CheckLinks, contact: Contact) => Promise<void>,
  ): Promise<void> {
    const { clock } = this.#deps;
    const contact = this.#contactOf(domain, host);
    if (contact.asking !== undefined || clock.nowMs() < contact.retryAtMs) return contact.asking;
    const links = this.#deps.links();
    const asking = ask(links, contact)
      .then(
        () => void (contact.failures = 0),
        () => void (contact.retryAtMs = clock.nowMs() + backOffMs(contact.failures++, RETRY)),
      )
      .finally(() => {
        contact.asking = undefined;
        return links.close();
      });
    contact.asking = this.#track(asking);
    return contact.asking;
  }

  #contactOf(domain: string, host: string): Contact {
    const contacts = this.#contacts.get(domain) ?? new Map<string, Contact>();
    const contact = contacts.get(host) ?? { failures: 0, retryAtMs: -Infinity };
    this.#contacts.set(domain, contacts.set(host, contact));
    return contact;
  }

  async #forget(domain: string, { ifEmpty = false } = {}): Promise<void> {
    this.#contacts.delete(domain);
    await this.#deps.doubts.change(domain, (list) => (ifEmpty && list?.doubts.length ? list : undefined));
  }

  /** Lets `idle` wait for the work. Never rejects: the next round repeats it. */
  #track(work: Promise<void>): Promise<void> {
    const tracked: Promise<void> = work
      .catch((error: unknown) => this.#deps.log.warn("the blocks in doubt could not be shared", { error }))
      .finally(() => this.#pending.delete(tracked));
    this.#pending.add(tracked);
    return tracked;
  }
}
