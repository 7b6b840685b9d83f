/** The moves that are possible in a world, that is, in a state of the model. */

import { lyingSources } from "./arrivals.ts";
import { custodyMoves } from "./custody.ts";
import { addMachine, boot, type Cut, die, feed, perform } from "./daemon.ts";
import { arrived, finishDestinationJob } from "./destination-half.ts";
import { contextOf, travelsOff } from "./domain.ts";
import { ofLink } from "./link-moves.ts";
import { act, adopt, ask, learn, start } from "./operator.ts";
import { finishSourceJob } from "./source-half.ts";
import {
  type Draft,
  type Fault,
  type Host,
  type HostName,
  type Machine,
  mayHappen,
  type SourceMachine,
  type World,
} from "./state.ts";
import { virshMoves } from "./virsh.ts";

export type Hop = { from: HostName; to: HostName };

export type Move = {
  /** How a trace describes the move. */
  label: string;
  /** The kind of fault in this move, if any. Moves without faults must be enough to reach a good end. */
  fault?: Fault;
  /** The host that makes the move. This host may die before the move is complete. */
  stepOf?: HostName;
  /** Makes the move. Returns false if there was nothing to do; then the move does not count. */
  apply(draft: Draft, cut?: Cut): boolean | undefined;
};

export function movesOf(world: World, plan: readonly Hop[]): Move[] {
  const moves: Move[] = [];
  const may = (fault: Fault): boolean => mayHappen(world, fault);
  for (const host of Object.values(world.hosts)) {
    if (host.daemon === undefined)
      moves.push({ label: `${host.name} starts`, apply: (draft) => does(boot(draft, host.name)) });
    else moves.push(...ofDaemon(world, host));
    if (may("powers") && (host.daemon !== undefined || host.guest !== undefined))
      moves.push(death(host.name, true));
    if (may("crashes") && host.daemon !== undefined) moves.push(death(host.name, false));
  }
  for (const [migration, link] of Object.entries(world.links)) moves.push(...ofLink(world, migration, link));
  moves.push(...ofOperator(world, may), ...virshMoves(world));
  const hop = plan[world.hops];
  if (hop !== undefined && mayMigrate(world.hosts[hop.from]!)) moves.push(migrate(hop, `m${world.hops + 1}`));
  return moves;
}

function does(_: unknown): true {
  return true;
}

function death(name: HostName, power: boolean): Move {
  const fault = power ? "powers" : "crashes";
  return {
    label: power ? `${name} loses power` : `${name}'s daemon is killed`,
    fault,
    apply(draft) {
      draft.faultsLeft -= 1;
      die(draft, name, { power });
      return true;
    },
  };
}

// Returns the moves of a daemon that need no message: work is completed, and the guest writes.

function ofDaemon(world: World, host: Host): Move[] {
  const moves: Move[] = [];
  const { name } = host;
  for (const machine of host.daemon!.machines) {
    for (const [index, entry] of machine.pending.entries()) {
      if ("job" in entry && !mayFinish(world, machine, entry.job.type)) continue;
      const what = "job" in entry ? entry.job.type : entry.type;
      moves.push({
        label: `${name} ${machine.role} ${machine.migration}: ${what} is done`,
        stepOf: name,
        apply(draft, cut) {
          if (machine.role === "source") finishSourceJob(draft, name, machine.migration, index, cut);
          else finishDestinationJob(draft, name, machine.migration, index, cut);
          return true;
        },
      });
    }
    if (machine.role === "source") moves.push(...ofSource(world, host, machine));
  }
  for (const index of host.daemon!.recoveries.keys()) {
    moves.push({
      label: `${name} acts on what it was told`,
      stepOf: name,
      apply: (draft, cut) => does(act(draft, name, index, cut)),
    });
  }
  moves.push(...custodyMoves(world, host), ...lyingSources(world, host));
  const { guest, daemon } = host;
  if (guest?.state === "running" && daemon!.exported !== undefined && world.writesLeft > 0) {
    for (let block = 0; block < host.disk!.now.length; block++) moves.push(write(name, block));
  }
  return moves;
}

/**
 * Whether the host can complete this work now. Only the work "load" has a condition: the domain's memory can be
 * loaded only while the session that carries it exists.
 */
function mayFinish({ links }: World, { migration }: Machine, job: string): boolean {
  const link = links[migration]!;
  return job !== "load" || (link.attached === "now" && !link.isBroken);
}

function write(name: HostName, block: number): Move {
  return {
    label: `the guest writes block ${block} on ${name}`,
    apply(draft) {
      draft.writesLeft -= 1;
      const host = draft.host(name);
      const value = draft.truth.writes + 1;
      host.disk = { ...host.disk!, now: host.disk!.now.with(block, value) };
      host.tracker = { ...host.tracker, written: host.tracker.written | (1 << block) };
      const daemon = host.daemon!;
      if (daemon.rounds !== undefined) daemon.rounds |= 1 << block;
      host.guest = { ...host.guest!, memory: value };
      if (host.presence !== undefined) {
        const machine = daemon.machines.find(
          ({ role, state }) => role === "destination" && isAtWork(state.phase),
        );
        arrived(host, machine?.role === "destination" ? machine : undefined, block);
        // In the product, a guest's write to a missing block is answered only after the block is durably marked as
        // present. So mark the block as durable here, too.
        host.presence = { ...host.presence, durable: host.presence.durable & ~(1 << block) };
      }
      const { newest, writtenOn } = draft.truth;
      // Another host may have adopted the domain (taken it over) without this host's knowledge. Then the writes made
      // here do not count as the newest data.
      if (isOusted(draft, host)) return true;
      draft.truth = {
        ...draft.truth,
        writes: value,
        memory: value,
        newest: newest.with(block, value),
        writtenOn: writtenOn.with(block, host.name),
      };
      return true;
    },
  };
}

function isOusted(draft: Draft, { name, journal }: Host): boolean {
  return draft.hostNames.some((other) => {
    const { domain } = draft.peek(other).journal;
    return other !== name && domain?.owner === other && domain.generation > journal.domain!.generation;
  });
}

function isAtWork(phase: string): boolean {
  return phase === "resuming" || phase === "post-copy";
}

function ofSource(world: World, host: Host, machine: SourceMachine): Move[] {
  const { migration, state, stream, peer } = machine;
  const { name } = host;
  const link = world.links[migration]!;
  const moves: Move[] = [];
  const isPassing = host.guest?.state === "running" || travelsOff(machine.context.domain);
  if (state.phase === "memory-copy" && stream !== undefined && isPassing) {
    const attempt = stream;
    moves.push({
      label: `${name}: a pass over memory ends`,
      stepOf: name,
      apply(draft, cut) {
        feed(draft, name, migration, { type: "memory-pass", attempt, converged: true }, cut);
        return true;
      },
    });
  }
  const hasEnded = state.phase === "completed" || state.phase === "aborted";
  if (!link.sourceIsUp && !hasEnded && world.hosts[peer]!.daemon !== undefined) {
    moves.push({
      label: `${name} opens a session of ${migration}`,
      stepOf: name,
      apply(draft, cut) {
        const next = draft.link(migration);
        if (next.attached === "now") next.attached = "before";
        next.sourceIsUp = true;
        next.isBroken = false;
        next.toDestination = [];
        next.toSource = [];
        feed(draft, name, migration, { type: "connected" }, cut);
        return true;
      },
    });
  }
  if (mayHappen(world, "cancels") && isUndecided(state.phase)) {
    moves.push({
      label: `the operator cancels ${migration}`,
      fault: "cancels",
      stepOf: name,
      apply(draft, cut) {
        draft.faultsLeft -= 1;
        feed(draft, name, migration, { type: "cancel", reason: "cancelled" }, cut);
        return true;
      },
    });
  }
  return moves;
}

function isUndecided(phase: string): boolean {
  return !["aborting", "aborted", "finishing", "completed"].includes(phase);
}

/**
 * Returns the commands that an operator may run, and the moves in which a host hears that an operator gave the domain
 * to another one.
 */
function ofOperator(world: World, may: (fault: Fault) => boolean): Move[] {
  const moves: Move[] = [];
  const hosts = Object.values(world.hosts);
  for (const host of hosts) {
    if (host.daemon === undefined) continue;
    const { name } = host;
    for (const other of hosts) {
      if (other === host || other.daemon === undefined) continue;
      if (may("recovers")) {
        moves.push({
          label: `the operator runs recover on ${name}, which asks ${other.name}`,
          fault: "recovers",
          apply(draft) {
            draft.faultsLeft -= 1;
            return does(ask(draft, name, other.name, 2));
          },
        });
      }
      if (world.truth.adoptions > 0) {
        moves.push({
          label: `${name} hears from ${other.name} where the domain is`,
          stepOf: name,
          apply: (draft, cut) => learn(draft, name, other.name, cut),
        });
      }
    }
    if (may("starts")) {
      moves.push({
        label: `the operator runs start on ${name}`,
        fault: "starts",
        stepOf: name,
        apply(draft, cut) {
          draft.faultsLeft -= 1;
          return start(draft, name, cut);
        },
      });
    }
    if (may("adopts")) {
      moves.push({
        label: `the operator runs recover --adopt on ${name}`,
        fault: "adopts",
        stepOf: name,
        apply(draft, cut) {
          draft.faultsLeft -= 1;
          return adopt(draft, name, undefined, cut);
        },
      });
      for (const rival of hosts.filter((other) => other !== host && other.daemon !== undefined)) {
        moves.push({
          label: `the operator runs recover --adopt on ${name}, against ${rival.name}`,
          fault: "adopts",
          stepOf: name,
          apply(draft, cut) {
            draft.faultsLeft -= 1;
            return adopt(draft, name, rival.name, cut);
          },
        });
      }
    }
  }
  return moves;
}

function mayMigrate(host: Host): boolean {
  const { daemon, guest, journal } = host;
  if (daemon === undefined || journal.domain?.owner !== host.name) return false;
  const isOff = guest === undefined && journal.domain.state === "stopped";
  if (!isOff && (guest?.state !== "running" || daemon.exported === undefined)) return false;
  return daemon.machines.every(({ role, state }) => {
    return role === "source"
      ? !isUndecided(state.phase)
      : ["idle", "aborted", "completed"].includes(state.phase);
  });
}

function migrate({ from, to }: Hop, migration: string): Move {
  return {
    label: `${migration}: the operator migrates the domain from ${from} to ${to}`,
    apply(draft) {
      draft.hops += 1;
      const host = draft.host(from);
      const domain = host.journal.domain!;
      const replicas = host.journal.replicas
        .filter((replica) => replica.host !== from && replica.generation > 0)
        .map(({ host: name, generation }) => ({ host: name, generation }));
      const context = contextOf(domain, { migration, destination: to, log: host.journal.log, replicas });
      const [state, effects] = draft.parts.source.start(context);
      draft.addLink(migration, {
        source: from,
        destination: to,
        isBroken: false,
        sourceIsUp: false,
        attached: "none",
        toDestination: [],
        toSource: [],
      });
      addMachine(host, {
        role: "source",
        migration,
        peer: to,
        context,
        state,
        pending: [],
        stream: undefined,
        written: 0,
      });
      perform(draft, from, migration, effects);
      return true;
    },
  };
}
