/**
 * Decides what `recover` does with a VM, from what the journals of both hosts of a handover say (OWNERSHIP.md §15). A
 * generation numbers a VM's time on one host. In the table, c is the generation at the source; the handover gives c+1
 * to the destination.
 *
 *    source's journal    destination's journal                 answer
 *    ----------------    ---------------------                 ------
 *    begun               any before `owner`                    nothing: the attempt is under way, and may be cancelled
 *    aborted, none       receiving, prepared                   roll back: the destination gives up what it received
 *    handed-over         prepared, memory here                 finish: the source hands over again
 *    handed-over         prepared, memory lost                 if the guest is still frozen at the source: renounce,
 *                                                              then take back; else finish, boot at the destination
 *    handed-over         none, receiving, aborted              renounce: it never promised, or has lost the promise
 *    handed-over         renounced (says: source, c+2)         take back under c+2: the second half
 *    handed-over         says: source, but not c+2             wait: untrue, as `renounce` gives no other number
 *    handed-over         no owner: its journal was repaired    wait, stay frozen; either side can be adopted
 *    handed-over         any, c+2 or more is another host's    let go: end the remains, forget the handover
 *    handed-over         owner, guest runs                     nothing but a new session: post-copy continues
 *    handed-over         owner, guest suspended                resume it at the destination
 *    handed-over         owner, guest gone                     boot it from disk at the destination: it may have run
 *    any, owner at c     owner at a higher generation          fence the host with the lower one
 *    owner at c          owner at c                            conflict: no data is changed; `--adopt` on the
 *                                                              right one settles it, and the other fences itself
 *    owner at c          says: the same host, above c          wait: the owner's journal came from a backup; either
 *                                                              side can be adopted
 *    no migration        owner, guest suspended, gone, runs    resume, boot, nothing
 *    (no answer)         owner, or source before the handover  as if it were alone: its own journal is enough
 *    (no answer)         any other                             wait, stay frozen, explain; what `--adopt` would do
 *
 * - To renounce: the destination gives the VM back without having run it. From then on it ignores a late
 *   `handover`.
 * - To take back: after that, the source owns the VM again. No other answer changes the owner.
 * - To fence: a host stops its guest, because another host owns the VM.
 * - To adopt (`--adopt`): an operator makes a host the owner, because the journals cannot settle it.
 *
 * The reports of both hosts (`Testimony`) may be outdated when the decision is carried out. So each decision relies
 * only on facts that are final (an aborted attempt stays aborted, a generation only rises), and the host that carries
 * it out checks its own journal again, under the VM's lock.
 *
 * The destination first renounces c+1 durably; only then does the source own c+2. If this is interrupted in between, no
 * host owns the VM, it stays frozen at the source, and `recover` continues from there.
 *
 * A host's report counts for a migration only if it was requested after that migration was known: see `isAbout`.
 */

import type { DestinationRecord } from "./destination-state.ts";
import type { HostId, MigrationId } from "./messages.ts";
import { GENERATION_JUMP_MAX } from "./placement-table.ts";
import type { SourceRecord } from "./source-state.ts";
import type { Generation } from "./units.ts";

/** Placeholder for an owner that is unknown after a journal repair. No real host has this id. */
export const NOBODY: HostId = "nobody";

export type GuestState = "running" | "suspended" | "incoming" | "none";

/** What a host reports about a VM, from its journal and its hypervisor. */
export type Testimony = {
  readonly host: HostId;
  /** The VM's owner and its highest known generation, according to this host's journal. */
  readonly claim: { readonly owner: HostId; readonly generation: Generation } | undefined;
  readonly guest: GuestState;
  /** The guest is off because it was shut down on purpose. */
  readonly isStopped: boolean;
  readonly outgoing:
    | {
        readonly migration: MigrationId;
        readonly peer: HostId;
        /** The VM's generation at the source, which ends with the handover. */
        readonly generation: Generation;
        readonly phase: SourceRecord["phase"];
      }
    | undefined;
  readonly incoming:
    | {
        readonly migration: MigrationId;
        readonly peer: HostId;
        readonly generation: Generation;
        readonly phase: DestinationRecord["phase"];
        /** Blocks that only the source has; undefined if the number is not known. */
        readonly missingBlocks: number | undefined;
      }
    | undefined;
  /** The last generation that is complete in this host's replica; undefined if this host has no complete replica. */
  readonly replica: Generation | undefined;
  /**
   * Set if the journal was restored from a backup: the later generation that this host once had, as its own signed
   * certificate shows. Never sent to another host.
   */
  readonly had?: Generation;
};

/** The state from which `--adopt` would start the VM on this host, or why it would refuse. */
export type Adoption =
  | { readonly from: "running guest" | "frozen guest" | "disk"; readonly generation: Generation }
  | { readonly from: "replica"; readonly generation: Generation; readonly replica: Generation }
  | { readonly refused: string };

/**
 * What `recover` should do. `at` names the one host that has to act; a `recover` on another host asks that host to
 * run its own. Undoing a handover takes two such steps, first `renounce`, then `take-back`.
 */
export type Decision =
  | { readonly do: "nothing"; readonly because: string }
  /** The source connects again and sends `handover`, or whichever message is due. */
  | { readonly do: "finish-handover"; readonly at: HostId; readonly migration: MigrationId }
  /** The destination discards what it has received in a migration that the source gave up. */
  | { readonly do: "roll-back"; readonly at: HostId; readonly migration: MigrationId }
  /**
   * The destination durably gives the VM back to the source, under `generation`. It has never run the VM, and from now
   * on ignores a late `handover`.
   */
  | {
      readonly do: "renounce";
      readonly at: HostId;
      readonly owner: HostId;
      readonly migration: MigrationId;
      readonly generation: Generation;
    }
  /**
   * The destination gave the VM back, so the source records itself as owner and resumes the VM. `generation` is the
   * VM's new generation there.
   */
  | {
      readonly do: "take-back";
      readonly at: HostId;
      readonly migration: MigrationId;
      readonly generation: Generation;
    }
  /**
   * The VM went on to run on another host, under a later generation. The source forgets its handover and ends what is
   * left of the guest.
   */
  | { readonly do: "let-go"; readonly at: HostId; readonly migration: MigrationId; readonly because: string }
  | { readonly do: "resume" | "boot"; readonly at: HostId; readonly because: string }
  | {
      readonly do: "fence";
      readonly at: HostId;
      readonly owner: HostId;
      readonly generation: Generation;
    }
  /**
   * Both hosts claim the VM under the same generation. Only one of them can be right, so an operator has to choose.
   * `adoption` says what happens if the operator chooses this host.
   */
  | {
      readonly do: "conflict";
      readonly hosts: readonly HostId[];
      readonly generation: Generation;
      readonly adoption: Adoption;
    }
  | {
      readonly do: "wait";
      readonly because: string;
      readonly adoption: Adoption;
      /** The VM's host has reverted to an older state, so an operator has to choose a copy. */
      readonly isOlder?: true;
    };

/**
 * Decides what `recover` does with a VM. `mine` is this host's own report, `theirs` the other host's. `heard` is the
 * highest generation that any other host is said to have. An adoption here gets a higher one, to outrank that claim.
 */
export function decide({
  mine,
  theirs,
  heard = 0,
}: {
  mine: Testimony;
  theirs: Testimony | "unreachable";
  heard?: Generation;
}): Decision {
  if (theirs === "unreachable") return ownOlderState(mine, mine, heard) ?? alone(mine, heard);
  const rivals = rivalry(mine, theirs, heard);
  if (rivals !== undefined) return rivals;
  const older = ownOlderState(mine, theirs, heard) ?? theirOlderState(mine, theirs, heard);
  if (older !== undefined) return older;
  for (const [source, destination] of [
    [mine, theirs],
    [theirs, mine],
  ] as const) {
    const answer = handover(source, destination) ?? undone(source, destination);
    if (answer !== undefined) return answer;
  }
  const owner = [mine, theirs].find(isOwner);
  if (owner !== undefined) return atOwner(owner);
  const doubt = doubtful(mine, theirs, heard);
  if (doubt !== undefined) return doubt;
  // True if neither this host nor the other one knows who owns the VM. A third host may be the owner.
  const isNobodys = highest(mine, theirs)?.owner === NOBODY || doubtful(theirs, mine, heard) !== undefined;
  if (mine.claim?.owner === NOBODY && isNobodys) {
    return nobodys(mine, Math.max(generationAbove(mine, theirs), heard + 1));
  }
  const { owner: elsewhere, generation } = highest(mine, theirs) ?? {};
  if (elsewhere === undefined) return { do: "nothing", because: "neither host knows the VM" };
  const isHandedOver = [mine, theirs].some(({ outgoing }) => outgoing?.phase === "handed-over");
  if (!isHandedOver && (elsewhere === mine.host || elsewhere === theirs.host)) {
    // The newest claim names one of these two hosts, but that host does not know it: its journal came from a backup.
    const left = alone(mine, Math.max(heard, generation!));
    const because = `${elsewhere} had generation ${generation} of the VM, and has no record of that any more`;
    if (left.do === "wait" && heard <= generation!) return { ...left, because, isOlder: true };
  }
  return { do: "nothing", because: `${elsewhere} owns the VM (generation ${generation}): run this there` };
}

/**
 * Returns what `recover --adopt` would do with the VM on this host, and why an operator has to decide. Undefined if the
 * journals are enough to decide. If this host owns the VM by its own journal and another host claims it too, `--adopt`
 * confirms this host as the owner.
 */
export function adoptionOf({
  mine,
  theirs,
  heard,
}: {
  mine: Testimony;
  theirs: Testimony | "unreachable";
  heard: Generation;
}): { adoption: Adoption; because: string } | undefined {
  const decision = decide({ mine, theirs, heard });
  if (decision.do === "wait") return decision;
  if (decision.do === "conflict")
    return { ...decision, because: "another host claims the same generation of the VM" };
  const said = Math.max(heard, theirs === "unreachable" ? 0 : (theirs.claim?.generation ?? 0));
  return isOwner(mine) ? outdoing(mine, said) : undefined;
}

/**
 * Returns the adoption that would outrank another host's claim to generation `said`, and the reason. Undefined if that
 * claim is outdated (below this host's generation). This host must own the VM by its own journal.
 */
function outdoing(mine: Testimony, said: Generation): { adoption: Adoption; because: string } | undefined {
  const { generation } = mine.claim!;
  if (said < generation) return undefined;
  // Ignore an implausibly high generation: it is false, and outbidding it could use up the generation numbers.
  const outdone = said > generation + GENERATION_JUMP_MAX ? generation : said;
  return {
    adoption: ownersAdoption(mine, Math.max(generationAbove(mine), outdone + 1)),
    because: `another host reportedly owns generation ${said} of the VM`,
  };
}

/**
 * Whether another host's report can still be used. `then` is this host's own state when it requested the report, and
 * `now` its present state. If a migration has begun in between, the report does not mention that migration. This must
 * not be mistaken for a migration that the other host has given up.
 */
export function isAbout(then: Testimony, now: Testimony): boolean {
  return (
    then.incoming?.migration === now.incoming?.migration &&
    then.outgoing?.migration === now.outgoing?.migration
  );
}

/** Returns a generation above every one that these hosts know or have promised. */
export function generationAbove(...testimonies: readonly Testimony[]): Generation {
  const known = testimonies.flatMap(({ claim, outgoing, incoming }) => [
    claim?.generation ?? 0,
    outgoing === undefined ? 0 : outgoing.generation + 1,
    incoming === undefined || incoming.phase === "aborted" ? 0 : incoming.generation + 1,
  ]);
  return Math.max(...known) + 1;
}

function isOwner({ host, claim }: Testimony): boolean {
  return claim?.owner === host;
}

/** Returns the claim with the higher generation. On a tie, prefers the one that names an owner. */
export function highest(a: Testimony, b: Testimony | undefined): Testimony["claim"] {
  const claims = [a.claim, b?.claim].filter((claim) => claim !== undefined);
  const rank = ({ owner }: { owner: HostId }): number => (owner === NOBODY ? 0 : 1);
  return claims.toSorted((x, y) => y.generation - x.generation || rank(y) - rank(x))[0];
}

/** Handles a journal restored from a backup: this host owns the VM, but once had a later generation of it (`had`). */
function ownOlderState(mine: Testimony, theirs: Testimony, heard: Generation): Decision | undefined {
  const { claim, had = 0 } = mine;
  if (!isOwner(mine) || had <= claim!.generation || heard > had) return undefined;
  return {
    do: "wait",
    isOlder: true,
    because: `this host has generation ${claim!.generation} of the VM, but has already run the later generation ${had}`,
    adoption: ownersAdoption(mine, Math.max(generationAbove(mine, theirs), had + 1)),
  };
}

/**
 * Handles the case that the other host owns the VM, but reports an older generation than this host has recorded for it.
 * The other host was probably restored from a backup, so this host's copy may be newer.
 */
function theirOlderState(mine: Testimony, theirs: Testimony, heard: Generation): Decision | undefined {
  if (!isOwner(theirs) || mine.claim?.owner !== theirs.host) return undefined;
  if (mine.claim.generation <= theirs.claim!.generation) return undefined;
  const left = alone(mine, heard);
  if (left.do !== "wait") return undefined;
  const because = `${theirs.host} has generation ${theirs.claim!.generation} of the VM, but has already run the later generation ${mine.claim.generation}`;
  return { ...left, because, isOlder: true };
}

/** Handles two hosts that both claim the VM, or a host that runs it although another host owns it. */
function rivalry(a: Testimony, b: Testimony, heard: Generation): Decision | undefined {
  if (isOwner(a) && isOwner(b)) {
    const { generation } = a.claim!;
    if (generation === b.claim!.generation) {
      const raised = Math.max(generationAbove(a, b), heard + 1);
      const adoption = ownersAdoption(a, raised);
      return { do: "conflict", hosts: [a.host, b.host].toSorted(), generation, adoption };
    }
    const [low, high] = generation < b.claim!.generation ? [a, b] : [b, a];
    return { do: "fence", at: low.host, ...high.claim! };
  }
  const stray = [a, b].find((host) => host.guest === "running" && !isOwner(host));
  const claim = highest(a, b);
  if (stray === undefined || claim === undefined) return undefined;
  if (claim.owner === stray.host || claim.owner === NOBODY) return undefined;
  return { do: "fence", at: stray.host, ...claim };
}

/** Decides what to do if the source's journal says that it handed the VM over to this destination. */
function handover(source: Testimony, destination: Testimony): Decision | undefined {
  const { outgoing } = source;
  if (outgoing?.phase !== "handed-over" || outgoing.peer !== destination.host) return undefined;
  const { migration, generation } = outgoing;
  const { claim, incoming } = destination;
  // The destination's journal was repaired, and no longer says who owns the VM. The destination may have run the VM
  // before, so only an operator can decide.
  if (claim?.owner === NOBODY) return undefined;
  if (claim !== undefined && claim.generation > generation) {
    if (claim.owner === source.host) {
      // When the destination gives the VM back (`renounce`), the source gets exactly this generation. If the
      // destination names another one, that is a mistake, or a lie meant to use up the numbers.
      if (claim.generation !== generation + 2) return undefined;
      return { do: "take-back", at: source.host, migration, generation: claim.generation };
    }
    if (claim.generation > generation + 1) {
      const because = `${claim.owner} owns the VM (generation ${claim.generation})`;
      return { do: "let-go", at: source.host, migration, because };
    }
    const answer = isOwner(destination) ? atOwner(destination) : undefined;
    if (answer !== undefined && answer.do !== "nothing") return answer;
    return { do: "nothing", because: `it runs on ${claim.owner}; its missing blocks are sent automatically` };
  }
  const isPromised = incoming?.migration === migration && incoming.phase === "prepared";
  if (isPromised && (destination.guest !== "none" || source.guest !== "suspended")) {
    return { do: "finish-handover", at: source.host, migration };
  }
  return { do: "renounce", at: destination.host, owner: source.host, migration, generation: generation + 2 };
}

/**
 * Handles a destination whose report leaves open which host has the VM. The guest stays frozen at the source until an
 * operator decides.
 */
function doubtful(
  source: Testimony,
  { host, guest, claim }: Testimony,
  heard: Generation,
): Decision | undefined {
  const { outgoing } = source;
  if (outgoing?.phase !== "handed-over" || outgoing.peer !== host || claim === undefined) return undefined;
  const from = source.guest === "suspended" ? "frozen guest" : "disk";
  if (claim.owner === source.host) {
    // The destination says that it gave the VM back, but under a generation that cannot be true. Ignore that
    // generation, and use one above those that the source knows.
    const because = `${host} says that it gave back generation ${claim.generation}, which it cannot have owned`;
    return {
      do: "wait",
      because,
      adoption: { from, generation: Math.max(generationAbove(source), heard + 1) },
    };
  }
  if (claim.owner !== NOBODY) return undefined;
  const because = `it was handed over to ${host}, whose journal was repaired since: it may have run there`;
  if (guest === "running") return { do: "wait", because, adoption: { refused: `it runs on ${host}` } };
  const generation = Math.max(generationAbove(source), claim.generation + 1, heard + 1);
  return { do: "wait", because, adoption: { from, generation } };
}

/** Handles a migration that the source gave up, while the destination still keeps what it received. */
function undone(source: Testimony, destination: Testimony): Decision | undefined {
  const { incoming } = destination;
  if (incoming?.peer !== source.host || !isOwner(source)) return undefined;
  if (incoming.phase !== "prepared" && incoming.phase !== "receiving") return undefined;
  const { migration } = incoming;
  const { outgoing } = source;
  if (outgoing?.migration === migration && outgoing.phase === "begun") {
    return { do: "nothing", because: "the migration is under way and can be cancelled" };
  }
  return { do: "roll-back", at: destination.host, migration };
}

/** Decides what to do on the host that owns the VM by its journal. No other host needs to be asked. */
function atOwner({ host, guest, outgoing, isStopped }: Testimony): Decision {
  switch (guest) {
    case "running":
      return { do: "nothing", because: `it runs on ${host}` };
    case "suspended":
    case "incoming":
      if (outgoing?.phase === "begun") {
        return { do: "nothing", because: "the migration is under way and can be cancelled" };
      }
      return { do: "resume", at: host, because: "it is still paused from a migration that has ended" };
    case "none":
      if (isStopped) return { do: "nothing", because: `it was shut down on ${host}; \`start\` runs it` };
      return {
        do: "boot",
        at: host,
        because: "its guest has ended and its memory is lost; its disks are here",
      };
  }
}

/** An adoption ends the VM's migration, so the blocks that are missing in post-copy would never arrive. */
function ownersAdoption(mine: Testimony, generation: Generation): Adoption {
  const { incoming } = mine;
  if (incoming?.phase === "owner" && (incoming.missingBlocks ?? 0) > 0)
    return { refused: `${incoming.missingBlocks} blocks are only on ${incoming.peer}` };
  return { from: livingOf(mine), generation };
}

/** Returns from which state an owner can continue the VM: its running guest, its frozen guest, or only its disks. */
function livingOf({ guest }: Pick<Testimony, "guest">): "running guest" | "frozen guest" | "disk" {
  if (guest === "running") return "running guest";
  return guest === "suspended" ? "frozen guest" : "disk";
}

function alone(mine: Testimony, heard: Generation): Decision {
  if (isOwner(mine)) {
    const claimed = outdoing(mine, heard);
    // Another host is said to have the VM and cannot be asked, so only an operator may start it here. A guest that runs
    // already continues.
    return claimed === undefined || mine.guest === "running" ? atOwner(mine) : { do: "wait", ...claimed };
  }
  const { outgoing, incoming, guest, replica, claim } = mine;
  // Stop the guest if this host's own journal names another owner, even if that owner does not answer.
  if (guest === "running" && claim !== undefined && claim.owner !== NOBODY) {
    return { do: "fence", at: mine.host, ...claim };
  }
  const generation = Math.max(generationAbove(mine), heard + 1);
  if (outgoing?.phase === "handed-over") {
    return {
      do: "wait",
      because: `it was handed over to ${outgoing.peer}, which does not answer and may be running it`,
      adoption: { from: guest === "suspended" ? "frozen guest" : "disk", generation },
    };
  }
  if (incoming?.phase === "prepared") {
    const because = `it waits here for the handover from ${incoming.peer}, which may still be running it`;
    if (incoming.missingBlocks === 0) {
      return {
        do: "wait",
        because,
        adoption: { from: livingOf(mine), generation },
      };
    }
    // The arrived state lacks blocks, but undo logs may still lead back to the replica's recovery point.
    if (replica !== undefined && claim?.owner !== NOBODY)
      return { do: "wait", because, adoption: { from: "replica", generation, replica } };
    const missing = incoming.missingBlocks ?? "an unknown number of";
    return { do: "wait", because, adoption: { refused: `${missing} blocks are only on ${incoming.peer}` } };
  }
  if (claim === undefined) {
    return {
      do: "wait",
      because: "this host does not know the VM",
      adoption: { refused: "this host has no data of it" },
    };
  }
  if (claim.owner === NOBODY) return nobodys(mine, generation);
  const because =
    heard > claim.generation
      ? `another host is said to have the VM, as generation ${heard}, and does not answer`
      : `${claim.owner} has the VM, as generation ${claim.generation}, and does not answer`;
  if (replica === undefined)
    return { do: "wait", because, adoption: { refused: "this host has no complete replica of its disks" } };
  return { do: "wait", because, adoption: { from: "replica", generation, replica } };
}

function nobodys({ incoming, replica, ...mine }: Testimony, generation: Generation): Decision {
  const because =
    "this host's journal was repaired, or its key is a new one, and another host may have the VM";
  if (incoming !== undefined && incoming.missingBlocks !== 0) {
    const missing = incoming.missingBlocks ?? "an unknown number of";
    return { do: "wait", because, adoption: { refused: `${missing} blocks are only on ${incoming.peer}` } };
  }
  if (replica === undefined)
    return { do: "wait", because, adoption: { refused: "this host has no replica of its disks" } };
  return { do: "wait", because, adoption: { from: livingOf(mine), generation } };
}
