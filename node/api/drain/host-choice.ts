/**
 * Chooses a host for each of many VMs, and counts the memory and space that the earlier choices take.
 *
 * Asking every host about every VM would take too long. So the choice runs in rounds. Each round places the VMs by what
 * is known, and then asks the hosts that it would like to use but has not asked. Usually one round of requests suffices.
 */

import { type HostLabels, type Labels, labelObstacle } from "../../../protocol/labels.ts";
import type { PlannedMove } from "../../contract/api.ts";
import { HOSTS_ASKED_MAX } from "../../contract/nearest-host.ts";
import { type Groups, togetherText } from "../../control/labels/groups.ts";
import type { RoomNeed } from "../../ipc/data-side.ts";
import { formatSize } from "../../system/sizes.ts";
import { named } from "../words.ts";

export type Traveller = {
  id: string;
  name: string;
  memoryBytes: number;
  /** The bytes that a host without a copy would get. */
  diskBytes: number;
  requires: Labels;
  group?: string | undefined;
  /** The hosts that probably have a copy of the disks, the newest copy first. */
  copies: readonly string[];
};

/** `silence`: why the host is not asked. `replicaCount`: for a replica, how many of this host's VMs it keeps already. */
export type Destination = {
  host: string;
  hostName: string;
  freeBytes: number;
  silence?: string;
  replicaCount?: number;
};

/** A host's answer: it would take the VM. */
export type Offer = { bytes: number; room: readonly RoomNeed[]; warnings: readonly string[] };
export type Refusal = { refusal: string; cause?: "silence" | "maintenance" | "room" };

export type ChoiceDeps<Vm, Made> = {
  hosts: readonly Destination[];
  groups: Groups;
  /** Called in each round, because asking a host brings its labels up to date. */
  labelsOf(host: string): HostLabels;
  /** All calls of a round are made at once. Must not reject. */
  ask(vm: Vm, host: Destination): Promise<Made | Refusal>;
  /** These hosts come before others that would have to get less data. */
  isPreferred?(host: string, vm: Vm): boolean;
};

export type Choice<Made> =
  | { to: Destination; offer: Made; warnings: string[]; why: string }
  | Required<Pick<PlannedMove, "obstacle" | "obstacleKind">>;

/** A host that may take a VM. `offer` is undefined while it was not asked. The lowest `rank` is the best. */
type Option<Made> = { to: Destination; offer: Made | undefined; rank: number[] };

/** Few VMs are offered to several hosts at once, up to about this many requests. */
const REQUESTS_FOR_FEW = 100;
const REASONS_MAX = 5;

/** For each part of a rank: why the best host has won against the second, if they first differ in this part. */
const GROUNDS = [
  "it has the fewest VMs of the same group",
  "the other hosts come with a warning",
  "it is at another site",
  "it lacks least of the disks",
  undefined,
  "it gets the fewest of these VMs",
  "it has the most free memory",
  "it has the most free space",
];

/** Returns the choice for each VM, by its id. */
export function chooseHosts<Vm extends Traveller, Made extends Offer>(
  deps: ChoiceDeps<Vm, Made>,
  vms: readonly Vm[],
): Promise<Map<string, Choice<Made>>> {
  return new HostChoice(deps, vms).run();
}

class HostChoice<Vm extends Traveller, Made extends Offer> {
  readonly #deps: ChoiceDeps<Vm, Made>;
  readonly #answers: Map<Vm, Map<string, Made | Refusal>>;
  readonly #choices = new Map<string, Choice<Made>>();
  readonly #ledger: Ledger;

  constructor(deps: ChoiceDeps<Vm, Made>, vms: readonly Vm[]) {
    this.#deps = deps;
    this.#ledger = new Ledger(deps.groups.copy());
    this.#answers = new Map(vms.toSorted(hardestFirst).map((vm) => [vm, new Map()]));
  }

  async run(): Promise<Map<string, Choice<Made>>> {
    const count = this.#answers.size;
    let width = Math.max(1, Math.min(HOSTS_ASKED_MAX, Math.floor(REQUESTS_FOR_FEW / count)));
    for (; this.#choices.size < count; width *= 2) await Promise.all(this.#round(width));
    return this.#choices;
  }

  /** Decides for each VM whose best host has answered. Offers each other VM to `width` more hosts. */
  #round(width: number): Promise<unknown>[] {
    const requests: Promise<unknown>[] = [];
    // The draft also has the likely places of undecided VMs, so that those are offered to different hosts.
    const draft = this.#ledger.copy();
    for (const [vm, answers] of this.#answers) {
      if (this.#choices.has(vm.id)) continue;
      const options = this.#optionsOf(vm, draft);
      const [best, second] = options;
      if (best === undefined) {
        this.#choices.set(vm.id, this.#obstacleOf(vm));
        continue;
      }
      const { to, offer } = best;
      draft.book(vm, to.host, []);
      if (offer !== undefined) {
        const others = this.#ledger.groups.beside(vm, to.host);
        const warnings = [...(others.length > 0 ? [togetherText(others)] : []), ...offer.warnings];
        this.#choices.set(vm.id, { to, offer, warnings, why: groundOf(best, second) });
        this.#ledger.book(vm, to.host, offer.room);
        continue;
      }
      const unasked = options.filter((option) => option.offer === undefined);
      for (const option of unasked.slice(0, Math.max(width, Math.min(vm.copies.length, HOSTS_ASKED_MAX))))
        requests.push(this.#deps.ask(vm, option.to).then((answer) => answers.set(option.to.host, answer)));
    }
    return requests;
  }

  /** Returns the hosts that may take the VM, the best first. A host that was not asked is expected to agree. */
  #optionsOf(vm: Vm, draft: Ledger): Option<Made>[] {
    const { hosts, isPreferred } = this.#deps;
    const answers = this.#answers.get(vm)!;
    const options = hosts
      .filter((to) => this.#refusalOf(vm, to) === undefined)
      .map((to): Option<Made> => {
        const answer = answers.get(to.host);
        const offer = answer !== undefined && "bytes" in answer ? answer : undefined;
        const copy = vm.copies.indexOf(to.host);
        const rank = [
          draft.groups.beside(vm, to.host).length,
          Number(offer !== undefined && offer.warnings.length > 0),
          Number(isPreferred?.(to.host, vm) === false),
          offer?.bytes ?? (copy < 0 ? Number.MAX_SAFE_INTEGER : copy),
          offer === undefined ? 1 + Number(to.freeBytes < vm.diskBytes) : 0,
          draft.countOn(to.host) + (to.replicaCount ?? 0),
          -memoryClassOf(offer),
          -to.freeBytes,
        ];
        return { to, offer, rank };
      })
      .sort((a, b) => {
        const part = firstDifference(a, b);
        return part < 0 ? 0 : a.rank[part]! - b.rank[part]!;
      });
    // Stop looking for a host without a warning if this many have one: the rest probably would too.
    const warned = options.filter(({ offer }) => offer !== undefined && offer.warnings.length > 0);
    if (warned.length < HOSTS_ASKED_MAX) return options;
    return options.filter(({ offer, rank }) => offer !== undefined || rank[0]! < warned[0]!.rank[0]!);
  }

  #refusalOf(vm: Vm, { host, silence }: Destination): Refusal | undefined {
    const { labels, maintenance } = this.#deps.labelsOf(host);
    const lack = labelObstacle(labels, vm.requires);
    if (lack !== undefined) return { refusal: lack };
    if (silence !== undefined) return { refusal: silence, cause: "silence" };
    if (maintenance !== undefined)
      return { refusal: "it is in maintenance, which `sojourn undrain` there ends", cause: "maintenance" };
    const answer = this.#answers.get(vm)!.get(host);
    return answer === undefined || "refusal" in answer ? answer : this.#ledger.lackOf(host, answer.room);
  }

  #obstacleOf(vm: Vm): Choice<Made> {
    const { hosts, labelsOf } = this.#deps;
    const refusals = hosts.map((to) => ({ ...to, ...this.#refusalOf(vm, to)! }));
    const reasons = [...Map.groupBy(refusals, ({ refusal }) => refusal)].map(
      ([refusal, some]) => `${named(some.map(({ hostName }) => hostName))}: ${refusal}`,
    );
    const obstacle = reasons.slice(0, REASONS_MAX).join("; ") || "there is no other host";
    const causes = refusals
      .filter(({ host }) => labelObstacle(labelsOf(host).labels, vm.requires) === undefined)
      .map(({ cause }) => cause);
    if (causes.includes("room")) return { obstacle, obstacleKind: "room" };
    const areSilent = causes.length > 0 && causes.every((cause) => cause === "silence");
    return { obstacle, obstacleKind: areSilent || causes.includes("maintenance") ? "hosts-out" : "other" };
  }
}

/** Adds up what the VMs that were placed so far take on each host. */
class Ledger {
  readonly groups: Groups;
  #counts = new Map<string, number>();
  /** By host and pool. */
  #bytes = new Map<string, number>();

  constructor(groups: Groups) {
    this.groups = groups;
  }

  copy(): Ledger {
    const copy = new Ledger(this.groups.copy());
    copy.#counts = new Map(this.#counts);
    copy.#bytes = new Map(this.#bytes);
    return copy;
  }

  book(vm: Traveller, host: string, room: readonly RoomNeed[]): void {
    this.groups.put(vm, host);
    this.#counts.set(host, this.countOn(host) + 1);
    for (const { pool, bytes } of room) this.#bytes.set(`${host} ${pool}`, this.#taken(host, pool) + bytes);
  }

  countOn(host: string): number {
    return this.#counts.get(host) ?? 0;
  }

  lackOf(host: string, room: readonly RoomNeed[]): Refusal | undefined {
    for (const { pool, bytes, spareBytes } of room) {
      const takenBytes = this.#taken(host, pool);
      // The host itself has checked that the VM fits alone.
      if (takenBytes === 0 || takenBytes + bytes <= spareBytes) continue;
      const left = formatSize(Math.max(0, spareBytes - takenBytes));
      const refusal = `the other moves leave ${left} of its ${pool}, and the VM needs ${formatSize(bytes)}`;
      return { refusal, cause: "room" };
    }
    return undefined;
  }

  #taken(host: string, pool: string): number {
    return this.#bytes.get(`${host} ${pool}`) ?? 0;
  }
}

/** VMs with rules and large VMs choose first, because fewer hosts can take them. */
function hardestFirst(a: Traveller, b: Traveller): number {
  return (
    Object.keys(b.requires).length - Object.keys(a.requires).length ||
    b.memoryBytes - a.memoryBytes ||
    b.diskBytes - a.diskBytes ||
    (a.name < b.name ? -1 : 1)
  );
}

/** Free memory changes all the time, so only a host with about twice as much counts as better. */
function memoryClassOf(offer: Offer | undefined): number {
  const spareBytes = offer?.room.find(({ pool }) => pool === "memory")?.spareBytes ?? 0;
  return Math.round(Math.log2(Math.max(1, spareBytes)));
}

function firstDifference(a: Option<unknown>, b: Option<unknown>): number {
  return a.rank.findIndex((part, index) => part !== b.rank[index]);
}

function groundOf(best: Option<unknown>, second: Option<unknown> | undefined): string {
  if (second === undefined) return "no other host can take the VM";
  const ground = second.offer === undefined ? undefined : GROUNDS[firstDifference(best, second)];
  return ground ?? "no other host is known to be better";
}
