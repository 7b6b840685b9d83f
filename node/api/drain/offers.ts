/** Asks other hosts whether they would take VMs of this host, and at what cost. Each host gets its requests in batches. */

import type { ScheduleChange } from "../../../protocol/points/moved-schedules.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import { copiesOf } from "../../../storage/metadata/known-copies.ts";
import type { ReplicationRecord } from "../../../storage/metadata/records.ts";
import { Semaphore } from "../../../storage/queues.ts";
import type { HostDifference, PlanVbd } from "../../contract/api.ts";
import { replicationNotes } from "../../contract/replication-notes.ts";
import type { BatchingAsker } from "../../control/peers/batching-asker.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import type { Candidate, PlannedProbe } from "../../ipc/data-side.ts";
import type { ApiDeps } from "../deps.ts";
import { doubtNotes } from "../doubt-notes.ts";
import { refuseLeaseless } from "../failover/failover-commands.ts";
import { hypervisorDifferences } from "../hypervisor-differences.ts";
import {
  answerOf,
  asWholeDisk,
  candidateOf,
  lackedLayers,
  learnMoves,
  withPoints,
} from "../migrations/plan.ts";
import { networkWarnings } from "../networks/network-outlook.ts";
import type { Destination, Offer, Refusal, Traveller } from "./host-choice.ts";

/** A VM of this host, with the facts that other hosts are asked about. */
export type Offered = Traveller & {
  candidate: Candidate;
  state: string;
  needs: string | undefined;
  replications: readonly ReplicationRecord[];
};

/** `vbds`: what would be sent of each disk and base image. `notes` do not count against the host. */
export type HostOffer = Offer & {
  vbds: readonly PlanVbd[];
  notes: readonly string[];
  losesPoints: boolean;
  replicationChanges: readonly ScheduleChange[];
};

const EXAMINED_AT_ONCE = 16;

export class Offers {
  readonly #deps: ApiDeps;
  readonly #isEmptied: boolean;
  readonly #askers = new Map<string, Promise<BatchingAsker>>();
  readonly #slots = new Semaphore(EXAMINED_AT_ONCE);

  /** `isEmptied`: this host is to get no replicas. */
  constructor(deps: ApiDeps, { isEmptied = false } = {}) {
    this.#deps = deps;
    this.#isEmptied = isEmptied;
  }

  /** Returns the other members. Asks those that seem to be in maintenance whether they still are. */
  async destinations(): Promise<Destination[]> {
    const { peers, membership, labels, maintain } = this.#deps;
    const views = new Map(membership.views().map((view) => [view.host, view]));
    const hosts = peers.views().map(({ host, hostName }): Destination => {
      const { status, freeBytes = 0 } = views.get(host) ?? {};
      const known = { host, hostName, freeBytes };
      if (membership.isTwice(host)) return { ...known, silence: "two daemons run as this host" };
      if (maintain.isGoingDown(host)) return { ...known, silence: "it is in maintenance, and may reboot" };
      return status === "dead" || status === "left" ? { ...known, silence: "it is down" } : known;
    });
    const drained = hosts.filter(
      ({ host, silence }) => silence === undefined && labels.isInMaintenance(host),
    );
    await Promise.all(drained.map(({ host }) => labels.compareWith(host)));
    return hosts.sort((a, b) => (a.hostName < b.hostName ? -1 : 1));
  }

  /** Looks at a VM of this host as it is now. Throws if it can move to no host. A replica's host needs less. */
  describe(id: string, { isToMove = true } = {}): Promise<Offered> {
    const { metadata, labels, self, data } = this.#deps;
    return this.#slots.run(async () => {
      // Ignore the error, as a migration does. This call comes first, because it may add layers to the VM's settings.
      const needs = await data()
        .migrations.needs(id)
        .catch(() => undefined);
      if (isToMove) await data().migrations.refuseImmovable(id);
      const { candidate, state } = await candidateOf(this.#deps, id);
      const replications = await metadata.replications.list(id);
      const copies = copiesOf(await metadata.replicas.list(id), replications)
        .filter(({ host }) => host !== self)
        .toSorted((a, b) => b.generation - a.generation)
        .map(({ host }) => host);
      const { name, memoryBytes } = candidate.domain;
      const { requires, group } = labels.ofDomain(id, self);
      const traveller = { id, name, memoryBytes, diskBytes: candidate.bytesNeeded, requires, group, copies };
      return { ...traveller, candidate, state, needs, replications };
    });
  }

  /** Never rejects. */
  ask(vm: Offered, to: Destination): Promise<HostOffer | Refusal> {
    return this.#ask(vm, to).catch((error: unknown) => ({ refusal: nodeErrorOf(error).message }));
  }

  async #ask(vm: Offered, to: Destination): Promise<HostOffer | Refusal> {
    const { candidate, needs, replications } = vm;
    const { domain } = candidate;
    const asked = this.#askerOf(to.host);
    const [probed, ofHypervisor] = await Promise.all([
      answerOf({ ...to, asked }, vm),
      needs === undefined ? [] : hypervisorDifferences(asked, { domain, needs }),
    ]);
    const answer = await withPoints(this.#deps, probed, { asked, replications });
    const { probe } = answer;
    if ("refusal" in probe) return { refusal: probe.refusal, ...(!answer.reachable && { cause: "silence" }) };
    const differences = [...networkWarnings(this.#deps, domain, to.host), ...ofHypervisor];
    const fatal = differences.filter(({ isFatal }) => isFatal);
    if (fatal.length > 0) return { refusal: textsOf(fatal).join("; ") };
    const disks = await this.#slots.run(async () => {
      await refuseLeaseless(this.#deps, vm.id, to);
      return this.#disksFor(vm, probe);
    });
    const { replicationChanges = [], ...losses } = answer.effects ?? {};
    const changes = replicationChanges.map((change) =>
      this.#isEmptied && change.to === this.#deps.hostName
        ? { ...change, to: "a third host, if there is one," }
        : change,
    );
    const vbds = [...disks, ...lackedLayers(domain.config, probe).map(asWholeDisk)];
    return {
      vbds,
      bytes: vbds.reduce((sum, { bytes }) => sum + bytes, 0),
      room: probe.room ?? [],
      losesPoints: answer.effects?.pointsLost !== undefined,
      replicationChanges,
      warnings: [...textsOf(differences), ...replicationNotes({ ...to, ...losses })],
      notes: [
        ...replicationNotes({ ...to, replicationChanges: changes }),
        ...(await doubtNotes(this.#deps, vm.id)),
      ],
    };
  }

  /** A host without a copy gets all allocated blocks. The files' sizes say how many, so the disks need not be opened. */
  async #disksFor({ id, diskBytes }: Offered, probe: PlannedProbe): Promise<readonly PlanVbd[]> {
    if ("copies" in probe && probe.copies.some(({ kind }) => kind !== "none"))
      return (await this.#deps.data().plans.plan(id, [probe]))[0]!;
    const blocks = blockCountOf(diskBytes);
    return [{ name: "all", rung: "allocated", reason: "no copy", blocks, bytes: blocks * BLOCK_SIZE_BYTES }];
  }

  #askerOf(host: string): Promise<BatchingAsker> {
    const asker = this.#askers.get(host) ?? this.#greet(host);
    this.#askers.set(host, asker);
    return asker;
  }

  /** Fetches what is the same for all VMs: the host's labels, its networks, and how fast its migrations were. */
  async #greet(host: string): Promise<BatchingAsker> {
    const { peers, labels, networks } = this.#deps;
    const [asker] = await Promise.all([
      peers.askInBatches(host),
      labels.compareWith(host),
      networks.all().length > 0 && networks.records.compareWith(host),
    ]);
    // This request travels with the first batch, and is answered with it.
    void learnMoves(this.#deps, asker);
    return asker;
  }
}

function textsOf(differences: readonly HostDifference[]): string[] {
  return differences.map(({ text }) => text);
}
