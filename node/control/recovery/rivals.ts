/**
 * Finds out whether another host has adopted (taken over) a VM that this host's journal still owns, for example while
 * this host was cut off. Gossip reports that late, or never if a clock is wrong, so this host asks. Only hosts that had
 * the VM or a copy can adopt it: it asks these, and the hosts that they name.
 *
 * A rival must prove its claim (`custody-claim.ts`); then this host gives the VM up. If a host claims the VM, or is
 * said to have it, and does not answer, the VM does not start. Mere silence stops no VM, or none would start after a
 * power cut of all hosts (OWNERSHIP.md §15.7).
 */

import { setTimeout as pause } from "node:timers/promises";
import { unprovedReasonOf } from "../../../protocol/custody-claim.ts";
import { NOBODY, type Testimony } from "../../../protocol/recovery.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ControlDeps } from "../deps.ts";
import type { CustodyKeeper } from "./custody-keeper.ts";
import { type OlderStateDeps, refuseOlderState } from "./older-state.ts";
import type { RecoveryAsker } from "./requests.ts";
import { vouchersOf } from "./vouchers.ts";

export type RivalsDeps = ControlDeps<"self" | "metadata" | "clock" | "log"> & {
  asker: Pick<RecoveryAsker, "custody" | "claims">;
  custody: Pick<CustodyKeeper, "chain" | "shownBy">;
  nameOf(host: string): string;
  isMember(host: string): boolean;
  /** Returns the other members, also those that are down. */
  members(): readonly string[];
  /** Whether another daemon runs with this host's key. It believes that it owns the same VMs. */
  isTwice(host: string): boolean;
  /**
   * Returns the hosts that say they own the VM. The one with the highest generation (a number that grows with each
   * move) comes first.
   */
  claimants(domain: string): readonly Claim[];
  /**
   * Resolves when other hosts have sent back the records that this host published earlier, or have failed to answer.
   */
  ownPast(): Promise<void>;
  laterStay: OlderStateDeps["laterStay"];
  testify(domain: string): Promise<Testimony>;
  /** Returns the ids of those VMs that have no running guest here. */
  idle(domains: readonly DomainRecord[]): Promise<readonly string[]>;
  /** Gives the VM up to the host `owner`, if that host proves that it owns the VM. */
  giveUp(domain: string, owner: string): Promise<void>;
};

export type Claim = { host: string; generation: number };
/**
 * `claims`: other hosts' unresolved claims to the VM's current or a later generation. `silent`: the hosts that did not
 * answer.
 */
type Found = { claims: Claim[]; silent: string[] };

/**
 * How long the start of a VM waits for another host's answer. If that host is still starting, this host repeats its
 * request during this time.
 */
const ANSWER_WITHIN_MS = 3_000;
const RETRY_MS = 250;
/**
 * How long a host's answer, or its silence, is remembered before the host is asked again. After a new connection
 * with the host, it is asked again at once.
 */
export const FOUND_FOR_MS = 5 * 60_000;
/**
 * Retry delay for a silent host that reportedly owns the VM. It is short: its daemon may be starting, and this host
 * needs its answer to give the VM up and keep the disks as a replica.
 */
const CLAIMANT_SILENT_FOR_MS = 5_000;
/** At most this many hosts are asked about one VM, even if their answers name more. */
const ASKED_MAX = 64;
const UNSHOWN = "it did not send the VM's ownership history";

export class Rivals {
  readonly #deps: RivalsDeps;
  readonly #answerWithinMs: number;
  /**
   * By VM, then by host: when that host last reported no rival owner. The entry for this host itself says when it last
   * verified that it runs no guest of a VM owned elsewhere.
   */
  readonly #clearedAtMs = new Map<string, Map<string, number>>();
  readonly #silentAtMs = new Map<string, number>();
  readonly #metAtMs = new Map<string, number>();

  constructor(deps: RivalsDeps, { answerWithinMs = ANSWER_WITHIN_MS } = {}) {
    this.#deps = deps;
    this.#answerWithinMs = answerWithinMs;
  }

  /**
   * Notes that there is a new connection with the host. Returns those of this host's VMs that the other host may have
   * adopted (taken over).
   */
  async met(host: string): Promise<string[]> {
    const { metadata, self, clock } = this.#deps;
    this.#metAtMs.set(host, clock.nowMs());
    const had = new Set(await this.#domainsOf(host));
    const domains = await metadata.domains.list();
    return domains.filter(({ id, owner }) => owner === self && had.has(id)).map(({ id }) => id);
  }

  /**
   * Checks that no other host owns the VM. Call it before the VM runs. Returns the silent hosts that may have adopted
   * the VM; they do not block the start. Throws OWNERSHIP_UNCERTAIN if another host claims the current or a later
   * generation, or a reported claimant is silent. Throws DOMAIN_OUTDATED if this host once had a later generation.
   * Throws HOST_TWICE.
   */
  async refuse(domain: string): Promise<string[]> {
    const { metadata, nameOf, log, self, isTwice } = this.#deps;
    if (isTwice(self)) throw new NodeError("HOST_TWICE", { host: nameOf(self) });
    await this.#deps.ownPast();
    const { claims, silent } = await this.look(domain);
    const [rival] = claims;
    if (rival === undefined) {
      await refuseOlderState(this.#deps, domain);
      if (silent.length > 0)
        log.warn("hosts that may have adopted a VM do not answer", { domain, peers: silent });
      return silent.map(nameOf);
    }
    const { name, generation } = (await metadata.domains.get(domain))!;
    const how = silent.includes(rival.host) ? "is said to have" : "has";
    const reason = `${nameOf(rival.host)} ${how} generation ${rival.generation} of it, this host has ${generation}`;
    throw new NodeError("OWNERSHIP_UNCERTAIN", { domain: name, reason });
  }

  /**
   * Checks the VM's ownership, and gives the VM up if another host proves that it owns it. Returns the claims of other
   * hosts that are still open, and the hosts that did not answer.
   */
  async look(domain: string): Promise<Found> {
    const { metadata, self, log, nameOf, giveUp } = this.#deps;
    const nothing = { claims: [], silent: [] };
    const record = await metadata.domains.get(domain);
    if (record?.owner !== self) {
      if (record === undefined) this.#clearedAtMs.delete(domain);
      else await this.#endStray(record);
      return nothing;
    }
    const { claims, silent } = await this.#ask(record);
    const left: Claim[] = [];
    for (const claim of claims) {
      const { host, generation } = claim;
      if (silent.includes(host)) {
        left.push(claim);
        continue;
      }
      if (generation > record.generation) {
        await giveUp(domain, host);
        const now = await metadata.domains.get(domain);
        if (now?.owner !== self) return nothing;
        // The VM has come back meanwhile.
        if (now.generation > generation) continue;
      }
      // Only the host's ownership history can refute its claim, so a host that does not send it counts as silent. A
      // busy host may answer one request and miss the next.
      const unprovedReason = await this.unprovedReason(domain, claim);
      if (unprovedReason === UNSHOWN) silent.push(host);
      if (unprovedReason === UNSHOWN || unprovedReason === undefined) left.push(claim);
      if (unprovedReason === undefined && generation === record.generation)
        log.error("this host and another one both claim a VM; neither copy is changed", {
          domain,
          generation,
          host,
          hostName: nameOf(host),
        });
    }
    return { claims: left, silent };
  }

  /**
   * Checks many VMs, with one request to each host that may have adopted some of them. Returns the VMs that have to be
   * checked one by one, because the answers do not rule out that another host owns them.
   */
  async reportAll(domains: readonly string[]): Promise<ReadonlySet<string>> {
    const { metadata, self, isMember, claimants } = this.#deps;
    const records = new Map((await metadata.domains.list()).map((record) => [record.id, record]));
    const stays = Map.groupBy(await this.#stays(undefined), ({ domain }) => domain);
    const open = new Set<string>();
    const strays: DomainRecord[] = [];
    const questions = new Map<string, DomainRecord[]>();
    for (const id of domains) {
      const record = records.get(id);
      if (record === undefined) open.add(id);
      else if (record.owner !== self) strays.push(record);
      else if (claimants(id).some((claim) => this.#isRival(claim, record))) open.add(id);
      else {
        for (const host of new Set((stays.get(id) ?? []).map((stay) => stay.host))) {
          if (host === self || !isMember(host) || this.#isCleared(id, host) || this.#isSilent(host)) continue;
          questions.set(host, [...(questions.get(host) ?? []), record]);
        }
      }
    }
    const left = await Promise.all([
      this.#clearStrays(strays),
      ...[...questions].map(([host, asked]) => this.#clearAt(host, asked)),
    ]);
    return new Set([...open, ...left.flat()]);
  }

  /** Asks the host for the owners of these VMs. Returns the VMs for which it names a rival, or does not answer. */
  async #clearAt(host: string, records: readonly DomainRecord[]): Promise<string[]> {
    const ids = records.map(({ id }) => id);
    const signal = AbortSignal.timeout(this.#answerWithinMs);
    // A host that does not answer is asked about each VM separately.
    const claims = await this.#deps.asker.claims(host, ids, signal).catch(() => undefined);
    if (claims === undefined) return ids;
    return records.flatMap((record, index) => {
      const claim = claims[index];
      if (claim !== undefined && this.#isRival({ host: claim.owner, generation: claim.generation }, record))
        return [record.id];
      this.#clear(record.id, host);
      return [];
    });
  }

  /** `records` are VMs that other hosts own. Returns those that may still have a running guest here. */
  async #clearStrays(records: readonly DomainRecord[]): Promise<string[]> {
    const { self, idle } = this.#deps;
    const unsure = records.filter(({ id }) => !this.#isCleared(id, self));
    if (unsure.length === 0) return [];
    const found = new Set(await idle(unsure).catch(() => []));
    for (const id of found) this.#clear(id, self);
    return unsure.map(({ id }) => id).filter((id) => !found.has(id));
  }

  /** Whether the claim gives the VM's present generation, or a later one, to another host. */
  #isRival({ host, generation }: Claim, record: DomainRecord): boolean {
    return host !== this.#deps.self && host !== NOBODY && generation >= record.generation;
  }

  /**
   * Returns the reason why this host does not believe that another host owns the VM. Returns undefined if the other
   * host proves it by the VM's signed ownership history.
   */
  async unprovedReason(domain: string, { host: owner, generation }: Claim): Promise<string | undefined> {
    const { metadata, self, custody } = this.#deps;
    const shown = await custody.shownBy(owner, domain);
    if (shown === undefined) return UNSHOWN;
    const record = await metadata.domains.get(domain);
    // The rival's chain must prove each generation after `held`. If the rival claims the same generation as this
    // host, that one must be proved, too, so `held` is then the generation before it.
    const held = Math.min(record?.generation ?? 0, generation - 1);
    const [known, hadIt] = [await custody.chain(domain), await this.hostsThatHad(domain)];
    const facts = { domain, claim: { owner, generation }, self, held, known, hadIt };
    if (unprovedReasonOf(shown.chain, facts, shown.crypto) === undefined) return undefined;
    const vouchers = await vouchersOf(this.#deps, { domain, chain: shown.chain, held });
    return unprovedReasonOf(shown.chain, { ...facts, vouchers }, shown.crypto);
  }

  /**
   * Asks who owns the VM. Asks the hosts that may have adopted it (taken it over), those that say they own it, and all
   * hosts that these name.
   */
  async #ask(record: DomainRecord): Promise<Found> {
    const { id } = record;
    const { self, isMember, claimants } = this.#deps;
    const had = (await this.hostsThatHad(id)).filter((host) => !this.#isCleared(id, host));
    const said = new Map<string, Claim>();
    const answers = new Map<string, Claim | "silent" | undefined>();
    const isRival = (claim: Claim): boolean => this.#isRival(claim, record);
    for (const claim of claimants(id).filter(isRival)) said.set(claim.host, claim);
    for (let isNews = true; isNews && answers.size < ASKED_MAX; ) {
      const hosts = [...new Set([...had, ...said.keys()])].filter((host) => {
        return host !== self && !answers.has(host) && isMember(host);
      });
      const told = await Promise.all(
        hosts.map((host) => {
          const isSilent = this.#isSilent(host, said.has(host) ? CLAIMANT_SILENT_FOR_MS : FOUND_FOR_MS);
          return isSilent ? "silent" : this.#claimKnownTo(host, id);
        }),
      );
      for (const [index, host] of hosts.entries()) {
        const answer = told[index];
        answers.set(host, answer);
        if (answer === "silent") continue;
        if (answer !== undefined && isRival(answer)) said.set(answer.host, answer);
        else this.#clear(id, host);
      }
      isNews = hosts.length > 0;
    }
    // A claim that a third host reports may be outdated. Count it only if the claiming host itself confirms it, or
    // does not answer.
    const claims = [...said.values()].filter(({ host }) => {
      const answer = answers.get(host);
      return answer === "silent" || answer?.host === host;
    });
    return { claims, silent: [...answers].filter(([, answer]) => answer === "silent").map(([host]) => host) };
  }

  /**
   * Asks `host` who owns the VM according to its journal. Repeats the request until the time is up, because its daemon
   * may still be starting.
   */
  async #claimKnownTo(host: string, domain: string): Promise<Claim | "silent" | undefined> {
    const { asker, clock, log } = this.#deps;
    const askedAtMs = clock.nowMs();
    const signal = AbortSignal.timeout(this.#answerWithinMs);
    for (;;) {
      try {
        const { claim } = (await asker.custody(host, domain, signal)).testimony;
        return claim && { host: claim.owner, generation: claim.generation };
      } catch {
        if (!signal.aborted) {
          await pause(Math.min(RETRY_MS, this.#answerWithinMs));
          continue;
        }
        log.info("a host does not say whether it has a VM", { peer: host, domain });
        this.#silentAtMs.set(host, askedAtMs);
        return "silent";
      }
    }
  }

  #isSilent(host: string, forMs = FOUND_FOR_MS): boolean {
    return this.#isRecent(host, this.#silentAtMs.get(host), forMs);
  }

  /** Ends a guest that runs here although this host's journal gives the VM to another host. */
  async #endStray({ id, owner }: DomainRecord): Promise<void> {
    const { self, testify, giveUp } = this.#deps;
    if (this.#isCleared(id, self)) return;
    if ((await testify(id)).guest !== "running") return this.#clear(id, self);
    const heir = owner === NOBODY ? await this.#provenOwner(id) : owner;
    if (heir !== undefined) await giveUp(id, heir);
  }

  /**
   * Finds the host that can prove that it owns a VM. This host's own records name no owner, after a repair or since the
   * host has a new key.
   */
  async #provenOwner(domain: string): Promise<string | undefined> {
    const { self, claimants } = this.#deps;
    for (const claim of claimants(domain)) {
      if (claim.host !== self && (await this.unprovedReason(domain, claim)) === undefined) return claim.host;
    }
    return undefined;
  }

  #clear(domain: string, host: string): void {
    const hosts = this.#clearedAtMs.get(domain) ?? new Map<string, number>();
    this.#clearedAtMs.set(domain, hosts.set(host, this.#deps.clock.nowMs()));
  }

  #isCleared(domain: string, host: string): boolean {
    return this.#isRecent(host, this.#clearedAtMs.get(domain)?.get(host));
  }

  /** Whether the host's answer from `atMs` is still valid: not too old, and the host has not reconnected since. */
  #isRecent(host: string, atMs: number | undefined, forMs = FOUND_FOR_MS): boolean {
    if (atMs === undefined || atMs <= (this.#metAtMs.get(host) ?? 0)) return false;
    return this.#deps.clock.nowMs() - atMs < forMs;
  }

  /**
   * Returns the hosts that had the VM or a copy of it, or were going to get it from here. Only these hosts can have
   * taken the VM over.
   */
  async hostsThatHad(domain: string): Promise<string[]> {
    const hosts = (await this.#stays(domain))
      .filter((stay) => stay.domain === domain)
      .map(({ host }) => host);
    return [...new Set(hosts)];
  }

  /** Returns the VMs that `host` could have taken over (the inverse of `hostsThatHad`), in one batch read. */
  async #domainsOf(host: string): Promise<string[]> {
    return (await this.#stays(undefined)).filter((stay) => stay.host === host).map(({ domain }) => domain);
  }

  async #stays(of: string | undefined): Promise<{ domain: string; host: string }[]> {
    const { metadata } = this.#deps;
    const holders = (await metadata.replicas.list(of)).map(({ domain, host }) => ({ domain, host }));
    const fresh = (await metadata.replications.list(of)).map(({ domain, host }) => ({ domain, host }));
    // Any member may have imported an exported file, so all members count as hosts that may have a copy.
    const carried = (await metadata.exports.list(of)).flatMap(({ domain }) =>
      this.#deps.members().map((host) => ({ domain, host })),
    );
    const hops = (await metadata.history.list(of)).flatMap(({ domain, from, to }) => {
      return [from, to].map((host) => ({ domain, host }));
    });
    const peers = (await metadata.journal.list()).flatMap(({ domain, record: entry }) => {
      if ("destination" in entry) return [{ domain, host: entry.destination }];
      return "source" in entry ? [{ domain, host: entry.source }] : [];
    });
    return [...holders, ...fresh, ...carried, ...hops, ...peers];
  }
}
