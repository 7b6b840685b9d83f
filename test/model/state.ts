/**
 * One state of the model: the hosts, the links of their migrations, the facts that only an outside observer knows
 * (`truth`), and the faults that may still happen. A state is immutable; `Draft` makes the next one and copies only
 * what it changes.
 */

import type { PreparedState } from "../../node/data/migration/destination/destination-deps.ts";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { BlockSender } from "../../protocol/block-sender.ts";
import type { SignedCertificate } from "../../protocol/custody.ts";
import type {
  DestinationContext,
  DestinationEffect,
  DestinationEvent,
  DestinationState,
} from "../../protocol/destination.ts";
import { HashDescent } from "../../protocol/hash-descent.ts";
import type { DestinationMessage, SourceMessage } from "../../protocol/messages.ts";
import type { Testimony } from "../../protocol/recovery.ts";
import type { SourceContext, SourceEffect, SourceEvent, SourceState } from "../../protocol/source.ts";
import type { JournalEntry } from "../../storage/metadata/journal-records.ts";
import type { DomainRecord, ReplicaRecord, StoredLogEntry } from "../../storage/metadata/records.ts";

export type HostName = "A" | "B" | "C";

/** A set of blocks as a bit mask; a vbd of the model has at most two blocks. */
export type Mask = number;

/**
 * What a host has stored durably. It survives every fault. Each change is written as a whole or not at all, like the
 * commits of the real metadata.
 */
export type Journal = {
  domain: DomainRecord | undefined;
  replicas: readonly ReplicaRecord[];
  entries: Readonly<Record<string, JournalEntry>>;
  log: readonly StoredLogEntry[];
  /** The domain's chain of custody (the signed record of its handovers); undefined in a scenario without it. */
  custody: readonly SignedCertificate[] | undefined;
};

/**
 * The domain's guest on a host. `memory` stands for the contents of its memory: the number of writes that it
 * remembers.
 */
export type Guest = { state: "running" | "suspended" | "incoming"; memory: number };

export type Disk = {
  /** For each block, the number of the write that it holds; 0 if it was never written. */
  now: readonly number[];
  /** For each block, the number of the write that it will hold after a loss of power. */
  durable: readonly number[];
  /** True if the vbds were set aside, because the host was fenced (had to give up the domain). */
  isAside: boolean;
};

/**
 * The record of the blocks that were written in one generation (the domain's stay on this host). It survives a loss
 * of power, but is not trusted afterwards.
 */
export type Tracker = { generation: number; written: Mask; isTrusted: boolean };

/**
 * The blocks that this host still lacks after a migration, and the host `from` that has them. `now` is the present
 * set. `durable` is the set that is left after a crash.
 */
export type Presence = { generation: number; now: Mask; durable: Mask; from: HostName };

export type SourceJob = Extract<
  SourceEffect,
  { type: "scan-allocated" | "compare-digests" | "begin-memory" | "destroy-remains" }
>;
export type DestinationJob = Extract<
  DestinationEffect,
  {
    type:
      | "examine"
      | "digest"
      | "store-blocks"
      | "begin-memory"
      | "load"
      | "make-durable"
      | "resume-domain"
      | "flush";
  }
>;

export type SourceMachine = {
  role: "source";
  migration: string;
  peer: HostName;
  context: SourceContext;
  state: SourceState;
  /** Events that wait to be delivered, and work in progress. Each may be delivered or completed at any time. */
  pending: readonly (SourceEvent | { job: SourceJob })[];
  /**
   * The number of the attempt in which the hypervisor is copying the domain's memory; undefined while it copies
   * nothing.
   */
  stream: number | undefined;
  written: Mask;
};

export type DestinationMachine = {
  role: "destination";
  migration: string;
  peer: HostName;
  context: DestinationContext;
  state: DestinationState;
  pending: readonly (DestinationEvent | { job: DestinationJob })[];
  /** The number of the attempt whose memory stream the hypervisor is receiving; undefined if there is none. */
  incoming: number | undefined;
  isOpen: boolean;
  onlyBitmaps: boolean;
  prepared: PreparedState | undefined;
};

export type Machine = SourceMachine | DestinationMachine;

export type Daemon = {
  /**
   * The generation (number of the domain's stay) for which the guest can reach its vbds on this host; undefined if it
   * cannot reach them.
   */
  exported: number | undefined;
  rounds: Mask | undefined;
  machines: readonly Machine[];
  /** `recover` commands that have asked the other host and will act on its answer later. */
  recoveries: readonly { asked: Testimony; theirs: Testimony; turns: number }[];
};

export type Host = {
  name: HostName;
  journal: Journal;
  disk: Disk | undefined;
  tracker: Tracker;
  presence: Presence | undefined;
  guest: Guest | undefined;
  daemon: Daemon | undefined;
  /** For a domain of libvirt: what its hook knows durably. libvirt starts only a domain that is `here`. */
  hook?: "here" | "away" | "lacking";
};

/**
 * Blocks that are on their way to the destination. Their contents are read from the source's disk at a later moment,
 * as in the product. After that, `read` is the complete message.
 */
export type LazyBlocks = {
  type: "lazy";
  effect: Extract<SourceEffect, { type: "send-blocks" }>;
  read: SourceMessage | undefined;
};

export type Link = {
  source: HostName;
  destination: HostName;
  isBroken: boolean;
  /**
   * `sourceIsUp`: whether the source has a session. `attached`: which session the destination has: the same one
   * (`now`), an earlier one (`before`), or none.
   */
  sourceIsUp: boolean;
  attached: "none" | "before" | "now";
  toDestination: readonly (SourceMessage | LazyBlocks)[];
  toSource: readonly DestinationMessage[];
};

/** What really happened in the model, which none of its hosts can know. */
export type Truth = {
  /** For each block, the number of the newest write that the guest got an answer to. */
  newest: readonly number[];
  /** For each block, the host on which that write was made, or which has adopted the domain since. */
  writtenOn: readonly HostName[];
  memory: number;
  writes: number;
  /** The highest generation (stay on one host) in which the guest may have run. */
  ran: number;
  /**
   * True if an operator adopted the domain by mistake, that is, made a host its owner while another host ran it, or
   * could run it without asking.
   */
  wordWasFalse: boolean;
  /**
   * True if a host ran the domain although another host had received it later. That other host was down, so it could
   * not object.
   */
  wasUnheard: boolean;
  /** True if the domain was shut down. Then no host may run it, until an operator starts or adopts it. */
  isOff: boolean;
  /** True if a host died during an operator's command. The operator is told what is left to do. */
  wasCutShort: boolean;
  adoptions: number;
  /** The handovers that really happened, as texts. Certificates may state only these. */
  given: readonly string[];
};

/** Faults, and commands of an operator, that may happen at any time. */
export type Fault =
  | "crashes"
  | "powers"
  | "losses"
  /** A host's journal refuses a record because its disk is full. */
  | "refusals"
  | "cancels"
  | "recovers"
  | "adopts"
  | "starts"
  /** A person types a command of libvirt. */
  | "virsh"
  | "forgeries";

export type World = {
  hosts: Readonly<Partial<Record<HostName, Host>>>;
  links: Readonly<Record<string, Link>>;
  truth: Truth;
  /** The kinds of faults in this scenario. */
  faults: readonly Fault[];
  /** Number of faults that may still happen, of all kinds together. */
  faultsLeft: number;
  /** Number of writes that the guest may still make. */
  writesLeft: number;
  /** Number of the scenario's migrations that were begun. */
  hops: number;
};

export function mayHappen({ faults, faultsLeft }: World, fault: Fault): boolean {
  return faultsLeft > 0 && faults.includes(fault);
}

/**
 * The code that is checked: the real state machines and the real `decide`, or a version with a bug put in on purpose.
 */
export type Deps = {
  source: Pick<typeof import("../../protocol/source.ts"), "start" | "step" | "restore">;
  destination: Pick<typeof import("../../protocol/destination.ts"), "step" | "restore">;
  decide: typeof import("../../protocol/recovery.ts").decide;
  isAbout: typeof import("../../protocol/recovery.ts").isAbout;
  /** Bugs that are put into the hosts around the state machines on purpose. */
  daemon: {
    exportsWithoutLooking?: boolean;
    adoptsWithoutRaising?: boolean;
    neverFences?: boolean;
    takesBackTooEarly?: boolean;
    storesLateBlocks?: boolean;
    actsOnOldWord?: boolean;
    believesOneSignature?: boolean;
    believesClaims?: boolean;
    believesSources?: boolean;
    startsWithoutAsking?: boolean;
    hookForgetsLeaving?: boolean;
    hookOpensEarly?: boolean;
  };
};

/** Thrown when a move breaks a rule, and the resulting state would not show it. */
export class Violation extends Error {
  override readonly name = "Violation";
}

/** Builds the next world from a given one. Copies a host or a link when it is first requested for a change. */
export class Draft {
  readonly #hosts: Partial<Record<HostName, Host>>;
  readonly #links: Record<string, Link>;
  readonly #mine = new Set<unknown>();
  truth: Truth;
  faultsLeft: number;
  writesLeft: number;
  hops: number;
  readonly faults: readonly Fault[];
  readonly parts: Deps;

  constructor(world: World, parts: Deps) {
    this.parts = parts;
    this.#hosts = { ...world.hosts };
    this.#links = { ...world.links };
    this.truth = world.truth;
    this.faults = world.faults;
    this.faultsLeft = world.faultsLeft;
    this.writesLeft = world.writesLeft;
    this.hops = world.hops;
  }

  peek(name: HostName): Host {
    return this.#hosts[name]!;
  }

  get hostNames(): HostName[] {
    return Object.keys(this.#hosts) as HostName[];
  }

  /**
   * Returns the host as a copy that may be changed. Its state machines are copied too, but not their states: see
   * `cloned`.
   */
  host(name: HostName): Host {
    const known = this.#hosts[name]!;
    if (this.#mine.has(known)) return known;
    const { daemon } = known;
    const copy: Host = { ...known, daemon: daemon === undefined ? undefined : copyDaemon(daemon) };
    this.#hosts[name] = copy;
    this.#mine.add(copy);
    return copy;
  }

  peekLink(migration: string): Link | undefined {
    return this.#links[migration];
  }

  link(migration: string): Link {
    const known = this.#links[migration]!;
    if (this.#mine.has(known)) return known;
    const copy = { ...known };
    this.#links[migration] = copy;
    this.#mine.add(copy);
    return copy;
  }

  get links(): Readonly<Record<string, Link>> {
    return this.#links;
  }

  addLink(migration: string, link: Link): void {
    this.#links[migration] = link;
    this.#mine.add(link);
  }

  done(): World {
    const { truth, faults, faultsLeft, writesLeft, hops } = this;
    return { hosts: this.#hosts, links: this.#links, truth, faults, faultsLeft, writesLeft, hops };
  }
}

function copyDaemon(daemon: Daemon): Daemon {
  return {
    ...daemon,
    machines: daemon.machines.map((machine) => ({ ...machine })),
  };
}

/** Copies a state machine's state, because a step changes parts of it in place. */
export function cloned<T>(value: T): T {
  if (typeof value !== "object" || value === null) return value;
  if (value instanceof BlockBitmap || value instanceof BlockSender || value instanceof HashDescent) {
    return value.clone() as T;
  }
  if (Array.isArray(value)) return value.map(cloned) as T;
  if (value instanceof Map) return new Map([...value].map(([key, item]) => [key, cloned(item)])) as T;
  if (value instanceof Set) return new Set(value) as T;
  if (value instanceof Uint8Array) return value;
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, cloned(item)])) as T;
}

export function maskOf(bitmap: BlockBitmap): Mask {
  let mask = 0;
  for (let block = 0; block < bitmap.blockCount; block++) if (bitmap.has(block)) mask |= 1 << block;
  return mask;
}

export function bitmapOf(mask: Mask, blockCount: number): BlockBitmap {
  const bitmap = new BlockBitmap(blockCount);
  for (let block = 0; block < blockCount; block++) if ((mask & (1 << block)) !== 0) bitmap.add(block);
  return bitmap;
}

/** Changes what libvirt's hook knows of the domain, if it is libvirt's. */
export function hooked(draft: Draft, host: Host, hook: NonNullable<Host["hook"]>): void {
  const { hookOpensEarly, hookForgetsLeaving } = draft.parts.daemon;
  if (host.hook === undefined || (hook === "away" && hookForgetsLeaving)) return;
  host.hook = hook === "lacking" && hookOpensEarly ? "here" : hook;
}
