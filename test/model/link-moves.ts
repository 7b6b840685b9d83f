/** The moves on the link of a migration, with the messages that it carries. */

import { blocksIn, runsOf } from "../../node/data/transfer/block-runs.ts";
import { initial } from "../../protocol/destination.ts";
import type { BlockRun } from "../../protocol/units.ts";
import {
  addMachine,
  breakLink,
  type Cut,
  destinationMachine,
  feed,
  machineOf,
  readBlocks,
  restoreDestination,
} from "./daemon.ts";
import type { Move } from "./moves.ts";
import { type Draft, type Host, type LazyBlocks, type Link, mayHappen, type World } from "./state.ts";

/** Returns the moves on the link of a migration: messages arrive, the link breaks, and the hosts notice that. */
export function ofLink(world: World, migration: string, link: Link): Move[] {
  const moves: Move[] = [];
  const source = world.hosts[link.source]!;
  const destination = world.hosts[link.destination]!;
  const [toDestination] = link.toDestination;
  const [toSource] = link.toSource;
  if (toDestination !== undefined && destination.daemon !== undefined) {
    const type = toDestination.type === "lazy" ? "blocks" : toDestination.type;
    moves.push({
      label: `${link.source} ── ${type} ──▶ ${link.destination}  (${migration})`,
      stepOf: link.destination,
      apply: (draft, cut) => deliverToDestination(draft, migration, cut),
    });
  }
  if (toSource !== undefined && link.sourceIsUp && source.daemon !== undefined) {
    moves.push({
      label: `${link.source} ◀── ${toSource.type} ── ${link.destination}  (${migration})`,
      stepOf: link.source,
      apply: (draft, cut) => deliverToSource(draft, migration, cut),
    });
  }
  if (source.guest?.state === "running" && world.writesLeft > 0) {
    const index = link.toDestination.findIndex((item) => item.type === "lazy" && item.read === undefined);
    if (index >= 0) moves.push(readEarly(migration, index));
  }
  const withheld = withheldBlocks(source, link);
  if (withheld !== undefined) moves.push(withhold(migration, withheld));
  if (link.sourceIsUp && !link.isBroken && mayHappen(world, "losses")) {
    moves.push({
      label: `the link of ${migration} breaks`,
      fault: "losses",
      apply(draft) {
        draft.faultsLeft -= 1;
        breakLink(draft, draft.link(migration));
        return true;
      },
    });
  }
  if (!link.isBroken) return moves;
  if (link.sourceIsUp && source.daemon !== undefined) {
    moves.push({
      label: `${link.source} notices that the link of ${migration} is lost`,
      stepOf: link.source,
      apply(draft, cut) {
        const next = draft.link(migration);
        next.sourceIsUp = false;
        next.toSource = [];
        if (machineOf(draft.peek(link.source), migration) === undefined) return true;
        feed(draft, link.source, migration, { type: "peer-lost" }, cut);
        return true;
      },
    });
  }
  if (link.attached === "now" && destination.daemon !== undefined) {
    moves.push({
      label: `${link.destination} notices that the link of ${migration} is lost`,
      stepOf: link.destination,
      apply(draft, cut) {
        const next = draft.link(migration);
        next.toDestination = [];
        detach(draft, migration, cut);
        return true;
      },
    });
  }
  return moves;
}

function readEarly(migration: string, index: number): Move {
  return {
    label: `a block of ${migration} is read`,
    apply(draft) {
      const link = draft.link(migration);
      const item = link.toDestination[index]!;
      if (item.type !== "lazy") return false;
      link.toDestination = link.toDestination.with(index, readBlocks(draft.peek(link.source), item));
      return true;
    },
  };
}

type Withheld = { index: number; item: LazyBlocks; runs: readonly BlockRun[] };

/** Returns blocks that are still to be read and sent, although the guest has written them since the last round. */
function withheldBlocks(
  { daemon }: Host,
  { sourceIsUp, isBroken, toDestination }: Link,
): Withheld | undefined {
  if (!sourceIsUp || isBroken || daemon?.rounds === undefined) return undefined;
  const { rounds } = daemon;
  for (const [index, item] of toDestination.entries()) {
    if (item.type !== "lazy" || item.read !== undefined || item.effect.purpose !== "precopy") continue;
    const runs = runsOf(blocksIn(item.effect.runs).filter((block) => (rounds & (1 << block)) !== 0));
    if (runs.length > 0) return { index, item, runs };
  }
  return undefined;
}

/** Does not send blocks that the guest has written again, and tells the source's state machine. */
function withhold(migration: string, { index, item, runs }: Withheld): Move {
  return {
    label: `blocks of ${migration} are withheld, because the guest has written them again`,
    apply(draft, cut) {
      const link = draft.link(migration);
      const withheld = blocksIn(runs);
      const left = runsOf(blocksIn(item.effect.runs).filter((block) => !withheld.includes(block)));
      const rest = { ...item, effect: { ...item.effect, runs: left } };
      link.toDestination = link.toDestination.toSpliced(index, 1, ...(left.length > 0 ? [rest] : []));
      const { ticket } = item.effect;
      feed(draft, link.source, migration, { type: "withheld", ticket, runs }, cut);
      return true;
    },
  };
}

/** Ends the session on the destination's side. */
function detach(draft: Draft, migration: string, cut?: Cut): void {
  const link = draft.link(migration);
  if (link.attached === "none") return;
  link.attached = "none";
  const machine = machineOf(draft.host(link.destination), migration);
  if (machine?.role !== "destination") return;
  machine.pending = machine.pending.filter((entry) => !("job" in entry && entry.job.type === "load"));
  feed(draft, link.destination, migration, { type: "peer-lost" }, cut);
}

/** Delivers a message. As in `Migrations.#accept`, a session's first message says which state machine it is for. */
function deliverToDestination(draft: Draft, migration: string, cut: Cut | undefined): boolean {
  const link = draft.link(migration);
  const [item, ...rest] = link.toDestination;
  link.toDestination = rest;
  const message = item!.type === "lazy" ? readBlocks(draft.peek(link.source), item!).read! : item!;
  const host = draft.host(link.destination);
  const { name } = host;
  if (link.attached !== "now") {
    if (machineOf(host, migration) === undefined) {
      const entry = host.journal.entries[migration];
      if (message.type === "begin") {
        const busy = host.daemon!.machines.find(({ role, state }) => {
          return role === "destination" && !["idle", "aborted", "completed"].includes(state.phase);
        });
        if (busy !== undefined && busy.peer !== link.source) {
          link.attached = "now";
          return reply(link, { type: "refuse", code: "MIGRATION_BUSY", reason: "" });
        }
        if (busy !== undefined) {
          const abort = { type: "abort", migration: busy.migration, reason: "superseded" } as const;
          feed(draft, name, busy.migration, { type: "received", message: abort });
        }
        addMachine(host, destinationMachine(host, migration, link.source, initial));
      } else if (entry?.role === "destination" && "source" in entry.record) {
        restoreDestination(draft, host, entry.record);
      }
    } else {
      detach(draft, migration);
    }
    link.attached = "now";
  }
  if (machineOf(host, migration) === undefined) {
    return "migration" in message ? reply(link, { type: "aborted", migration }) : true;
  }
  feed(draft, name, migration, { type: "received", message }, cut);
  return true;
}

function reply(link: Link, message: Link["toSource"][number]): true {
  if (!link.isBroken) link.toSource = [...link.toSource, message];
  return true;
}

function deliverToSource(draft: Draft, migration: string, cut: Cut | undefined): boolean {
  const link = draft.link(migration);
  const [message, ...rest] = link.toSource;
  link.toSource = rest;
  if (machineOf(draft.peek(link.source), migration) === undefined) return true;
  feed(draft, link.source, migration, { type: "received", message: message! }, cut);
  return true;
}
