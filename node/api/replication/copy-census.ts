/**
 * Keeps the lists of copies true, by asking the hosts that should have them. A host that purges a copy tells the VM's
 * host. That notice can get lost, and a returning VM finds old records. So the VM's host also asks when a VM has
 * arrived, when a host is back, and every hour.
 */

import { copiesOf } from "../../../storage/metadata/known-copies.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import type { Api, ApiHandlers } from "../../contract/api.ts";
import { COPIES_ASKED_MAX } from "../../contract/methods/replication.ts";
import { AnswerCache } from "../answer-cache.ts";
import type { ApiDeps } from "../deps.ts";

type Deps = Pick<ApiDeps, "self" | "metadata" | "membership" | "placements" | "reader" | "data" | "log">;

export type HeldCopies = Api["held-copies"]["result"];

const ANSWER_MS = 5_000;
/** A list waits this long for an answer, and uses it for as long. */
const LIST_MS = 1_000;
/** Events come in bursts, as at the daemon's start or in a drain. One round serves all of them. */
const GATHER_MS = 2_000;
const EVERY_MS = 60 * 60_000;

export class CopyCensus {
  readonly #deps: Deps;
  readonly #listed = new AnswerCache(LIST_MS, () => performance.now());
  /** The ids of the hosts and of the VMs that the next round is about. */
  #due = new Set<string>();
  /** The generation in which each VM of this host was last seen. */
  readonly #generations = new Map<string, number>();

  constructor(deps: Deps) {
    this.#deps = deps;
    const { self, membership, placements } = deps;
    membership.onChange(({ host, from, to }) => {
      if (to === "alive" && from !== to) this.#soon(host);
    });
    placements.onChange((domain) => {
      const claim = placements.view(domain)?.claim;
      if (claim?.host !== self) return void this.#generations.delete(domain);
      if (claim.generation > (this.#generations.get(domain) ?? 1)) this.#soon(domain);
      this.#generations.set(domain, claim.generation);
    });
    setInterval(() => membership.active().forEach(this.#soon), EVERY_MS).unref();
  }

  handlers(): Pick<ApiHandlers, "held-copies" | "ask-for-copy"> {
    return {
      "held-copies": ({ domains }) => this.#heldHere(domains),
      "ask-for-copy": async ({ domain }, { caller }) => {
        if (caller.kind === "host") await this.#check(caller.host, [domain]);
        return {};
      },
    };
  }

  /** Call this when this host has deleted its copy of a VM. Never rejects. */
  async tellOwner(domain: string): Promise<void> {
    const { self, placements, membership, reader } = this.#deps;
    const owner = placements.view(domain)?.claim.host;
    if (owner === undefined || owner === self || !membership.active().includes(owner)) return;
    // Ignore the error: the VM's host asks by itself later.
    await reader
      .read(owner, { method: "ask-for-copy", params: { domain } }, ANSWER_MS)
      .catch(() => undefined);
  }

  /** Asks a host, which may be this one, on behalf of a list. Leaves out the VMs for which it does not answer at once. */
  listedBy(host: string, domains: readonly string[]): Promise<HeldCopies> {
    return this.#listed.get(`${host} ${domains}`, () => this.#heldBy(host, domains, LIST_MS));
  }

  async #heldBy(host: string, domains: readonly string[], timeoutMs = ANSWER_MS): Promise<HeldCopies> {
    const { self, reader } = this.#deps;
    if (host === self) return this.#heldHere(domains);
    const rows: HeldCopies[number][] = [];
    for (let from = 0; from < domains.length; from += COPIES_ASKED_MAX) {
      const params = { domains: domains.slice(from, from + COPIES_ASKED_MAX) };
      const answer = await reader
        .read(host, { method: "held-copies", params }, timeoutMs)
        .catch(() => undefined);
      if (answer === undefined) break;
      const asked = new Set(params.domains);
      rows.push(...answer.filter(({ domain }) => asked.delete(domain)));
    }
    return rows;
  }

  #heldHere(domains: readonly string[]): Promise<HeldCopies> {
    const { self, metadata } = this.#deps;
    const rowOf = async (domain: string): Promise<HeldCopies[number]> => {
      const label = await metadata.replicas.get(domain, self);
      const point = (await presentPoint(metadata, { domain, self }))?.whole?.point;
      if (point !== undefined) return { domain, isHeld: true, pointAtMs: point.atMs };
      if (label === undefined) return { domain, isHeld: (await metadata.domains.get(domain)) !== undefined };
      return { domain, isHeld: label.state !== "unknown" || label.generation > 0 };
    };
    return Promise.all(domains.map(rowOf));
  }

  readonly #soon = (hostOrDomain: string): void => {
    const failed = (error: unknown): void =>
      this.#deps.log.debug("the copies could not be counted", { error });
    if (this.#due.size === 0) setTimeout(() => this.#round().catch(failed), GATHER_MS).unref();
    this.#due.add(hostOrDomain);
  };

  async #round(): Promise<void> {
    const { self, metadata, membership, placements } = this.#deps;
    const due = this.#due;
    this.#due = new Set();
    const living = new Set(membership.active());
    const copies = [...(await metadata.replicas.list()), ...(await metadata.replications.list())]
      .filter(({ host, domain }) => host !== self && living.has(host) && (due.has(host) || due.has(domain)))
      .filter(({ domain }) => placements.view(domain)?.claim.host === self);
    for (const [host, some] of Map.groupBy(copies, ({ host }) => host))
      await this.#check(host, [...new Set(some.map(({ domain }) => domain))]);
  }

  /** Forgets those copies of this host's VMs that `host` no longer has. */
  async #check(host: string, domains: readonly string[]): Promise<void> {
    const { self, metadata, placements, data } = this.#deps;
    const generations = new Map<string, number>();
    for (const domain of domains) {
      const record = await metadata.domains.get(domain);
      const copies = copiesOf(await metadata.replicas.list(domain), await metadata.replications.list(domain));
      if (record?.owner === self && copies.some((copy) => copy.host === host))
        generations.set(domain, record.generation);
    }
    for (const { domain, isHeld } of await this.#heldBy(host, [...generations.keys()])) {
      // A VM that has moved meanwhile may have left a new copy there.
      if (isHeld || (await metadata.domains.get(domain))?.generation !== generations.get(domain)) continue;
      const left = await metadata.replicas.get(domain, host);
      // Keep the record: it says that the host has had the VM, which an adoption's check needs.
      if (left !== undefined) await metadata.replicas.put({ ...left, state: "unknown" }, { sync: true });
      await data().replication.confirmPoint(domain, host);
      await placements.update(domain);
    }
  }
}
