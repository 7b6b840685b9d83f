/** Says what this host's VMs would lose if a given host went down. Each member answers for its own VMs. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRow, Objection } from "../../contract/api.ts";
import { named } from "../words.ts";

export type OwnVm = Pick<DomainRow, "id" | "name" | "state" | "protection" | "restart" | "migration">;

export type MemberFacts = {
  self: string;
  vms: readonly OwnVm[];
  /** For each member that only one relay reaches from here: that relay. */
  onlyRelays: ReadonlyMap<string, string>;
  /** The names of the VMs that this host is restoring. */
  restoring: readonly string[];
  nameOf(host: string): string;
  /** Returns why the host could not take the VM over now; undefined if it could. */
  unfitness(vm: OwnVm, host: string): Promise<string | undefined>;
};

export async function objectionsTo(facts: MemberFacts, host: string): Promise<Objection[]> {
  const behind = [...facts.onlyRelays].flatMap(([member, relay]) => (relay === host ? [member] : []));
  const loss = { name: facts.nameOf(host), behind, lost: new Set([host, ...behind]) };
  return [
    ...ofQuorums(facts, loss),
    ...ofTransfers(facts, loss),
    ...(await ofReplicas(facts, loss)),
    ...ofRelay(facts, loss),
  ];
}

/** `lost`: the host that goes down, and those `behind` it, which this host then cannot reach. */
type Loss = { name: string; behind: readonly string[]; lost: ReadonlySet<string> };

function ofQuorums({ vms }: MemberFacts, { name, lost, behind }: Loss): Objection[] {
  const names = vms
    .filter(({ state, restart }) => {
      if (restart === undefined || state === "shutoff") return false;
      const { voters } = restart;
      const left = voters.filter(({ host, answers }) => answers === true && !lost.has(host));
      return voters.some(({ host }) => lost.has(host)) && left.length <= voters.length / 2;
    })
    .map((vm) => vm.name);
  const [first] = names;
  if (first === undefined) return [];
  const cure =
    behind.length > 0 ? "make a second member reachable from outside" : "bring the other voters up";
  return [
    {
      verdict: "refuse",
      says: `without ${name}, ${named(names)} would have no quorum, and be suspended`,
      remedy: `${cure}, or turn failover off for the run: ${toType`sojourn end failover ${first}`}`,
    },
  ];
}

function ofTransfers({ vms, restoring, nameOf }: MemberFacts, { name, lost, behind }: Loss): Objection[] {
  const peers = [...lost].map(nameOf);
  const moving = vms
    .filter(
      ({ migration }) =>
        migration && (peers.includes(migration.toName) || peers.includes(migration.fromName)),
    )
    .map((vm) => vm.name);
  const reasons = [
    ...(moving.length > 0 ? [`the migration of ${named(moving)} needs ${name}`] : []),
    ...(restoring.length > 0 && behind.length > 0
      ? [`the restore of ${named(restoring)} may need the relay on ${name}`]
      : []),
  ];
  return reasons.map((says) => ({ verdict: "wait", says }));
}

async function ofReplicas({ vms, unfitness }: MemberFacts, { name, lost }: Loss): Promise<Objection[]> {
  const bare: string[] = [];
  const unready: { vm: string; why: string }[] = [];
  for (const vm of vms) {
    const { protection = [], restart } = vm;
    const others = protection.filter(({ host }) => !lost.has(host));
    if (others.length === protection.length) continue;
    const reasons = await Promise.all(
      others.map(async ({ host, hostName, late, point }) => {
        if (late !== undefined || point === undefined) return `the replica on ${hostName} is late`;
        return restart === undefined ? undefined : unfitness(vm, host);
      }),
    );
    if (others.length === 0) bare.push(vm.name);
    else if (!reasons.includes(undefined)) unready.push({ vm: vm.name, why: reasons[0]! });
  }
  const objections = bare.length > 0 ? [noReplica(bare, name)] : [];
  const [first] = unready;
  if (first === undefined) return objections;
  const says = `no other replica of ${named(unready.map(({ vm }) => vm))} is ready: ${first.why}`;
  return [...objections, { verdict: "wait", says, remedy: `${toType`sojourn show ${first.vm}`} says more` }];
}

export function noReplica(vms: readonly string[], hostName: string): Objection {
  return {
    verdict: "note",
    risk: "replica",
    says: `while ${hostName} is down, there is no replica of ${named(vms)}`,
  };
}

function ofRelay({ self, nameOf }: MemberFacts, { name, behind }: Loss): Objection[] {
  if (behind.length === 0) return [];
  const says = `${name} is the only relay from ${nameOf(self)} to ${named(behind.map(nameOf))}`;
  return [{ verdict: "note", risk: "relay", says }];
}
