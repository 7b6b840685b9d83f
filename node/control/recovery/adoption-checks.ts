/**
 * Checks that refuse to let a user take a VM over (adopt it): the VM may still run elsewhere, or another host may have
 * a newer copy.
 */

import { setTimeout as pause } from "node:timers/promises";
import { toType } from "../../../protocol/command-text.ts";
import { NOBODY, type Testimony } from "../../../protocol/recovery.ts";
import { postCopyOf } from "../../../storage/metadata/journal-queries.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Clock } from "../../system/clock.ts";
import { formatSize } from "../../system/sizes.ts";
import {
  type CopiesDeps,
  type Copy,
  compareCopies,
  datedCopy,
  describeCopy,
  isPassedOver,
  surveyCopies,
} from "./copies.ts";

/** Longest time until a dead host is noticed: one or two probes, of up to five seconds each. */
const DOUBTED_WITHIN_MS = 15_000;
const DOUBT_POLL_MS = 100;

export type AdoptionDeps = CopiesDeps & {
  clock: Clock;
  self: string;
  metadata: Pick<Metadata, "domains" | "journal">;
  nameOf(host: string): string;
  /** Whether the host is alive according to gossip. It may be alive and still not answer this host's requests. */
  isAlive(host: string): boolean;
};

/**
 * Refuses the adoption while other hosts still receive messages from `peer`, the host that had the VM. If only its data
 * process hangs, `peer` does not answer, but its guests still run. Waits long enough for membership to notice a dead
 * host.
 */
export async function refuseAlive(deps: AdoptionDeps, peer: string): Promise<void> {
  const { nameOf, isAlive } = deps;
  const deadlineMs = deps.clock.nowMs() + DOUBTED_WITHIN_MS;
  while (isAlive(peer)) {
    if (deps.clock.nowMs() > deadlineMs) {
      const host = nameOf(peer);
      const reason = `${host} does not answer this request, but \`sojourn members\` shows it as alive: the VM most likely runs there. Stop it on ${host} by hand; only then add --although-alive`;
      throw new NodeError("USAGE", { reason });
    }
    await pause(DOUBT_POLL_MS);
  }
}

/**
 * Refuses the adoption if another host has a newer copy, whose extra writes the next recovery point or migration would
 * overwrite. `althoughOlder` overrides this. Naming an older `point` gives up that generation's later points on all
 * hosts. Returns warnings about a discarded newer copy and copies that could not be compared. Throws POINT_UNKNOWN.
 */
export async function refuseOlder(
  deps: AdoptionDeps,
  id: string,
  { mine, althoughOlder, point }: { mine: Testimony; althoughOlder: boolean; point: string | undefined },
): Promise<string[]> {
  const goesBack = point !== undefined && (await isEarlierPoint(deps, id, { host: mine.host, point }));
  const { newer, own, silent, others = [] } = await compareWithOthers(deps, id, mine);
  if (own !== undefined && point === undefined && !althoughOlder) refuseDamaged(deps, own, others);
  const notes =
    silent.length === 0 ? [] : [unheardText(silent.map(deps.nameOf), althoughOlder || point !== undefined)];
  for (const other of others)
    if (own !== undefined && isPassedOver(other, own) && compareCopies(other, own) > 0)
      notes.push(
        `${deps.nameOf(other.host)} has a newer replica, ${describeCopy(other)}, which is damaged and passed over`,
      );
  if (newer === undefined) return notes;
  const host = deps.nameOf(newer.host);
  const isGivenUp = althoughOlder || (goesBack && newer.generation === own?.generation);
  if (isGivenUp)
    return [`${host} has a newer replica, ${describeCopy(newer)}, whose newer writes are given up`, ...notes];
  const here = own === undefined ? "there is none here" : `the one here is ${describeOwn(own, newer)}`;
  const reason = `${host} has a replica ${describeCopy(newer)}, and ${here}: ${await wayTo(deps, id, host)}. To use this host's replica anyway, add --although-older`;
  throw new NodeError("USAGE", { reason });
}

/** Says how to adopt the VM on another host. A host that still owns it, in post-copy, has to give it up first. */
async function wayTo({ metadata, self }: AdoptionDeps, id: string, host: string): Promise<string> {
  const record = await metadata.domains.get(id);
  const adopt = `adopt the VM on ${host}`;
  if (record?.owner !== self || (await postCopyOf(metadata, record)) === undefined) return adopt;
  return `type ${toType`sojourn destroy ${record.name} --purge --only-copy`} here, and ${adopt}`;
}

/** Refuses a damaged replica if another host has a sound one. `others`: the newest first. */
function refuseDamaged({ nameOf }: AdoptionDeps, own: Copy, others: readonly Copy[]): void {
  const sound = others.find((other) => isPassedOver(own, other));
  if (sound === undefined) return;
  const host = nameOf(sound.host);
  const reason = `${formatSize(own.damagedBytes!)} of the replica here is damaged, and cannot be mended. ${host} has a sound replica ${describeCopy(sound)}: adopt the VM on ${host}. To use this host's replica anyway, add --although-older`;
  throw new NodeError("USAGE", { reason });
}

/** Whether `host` keeps `point`, and a newer one as well. Throws POINT_UNKNOWN if it keeps only other points. */
async function isEarlierPoint(
  deps: AdoptionDeps,
  id: string,
  { host, point }: { host: string; point: string },
): Promise<boolean> {
  const held = await deps.pointsOf(host, id, AbortSignal.timeout(DOUBTED_WITHIN_MS));
  const points = held.points.map(({ name }) => name);
  if (points.length === 0) return false;
  if (points.includes(point)) return points[0] !== point;
  const domain = (await deps.metadata.domains.get(id))?.name ?? id;
  throw new NodeError("POINT_UNKNOWN", { domain, host: deps.nameOf(host), point, points });
}

function describeOwn(own: Copy, newer: Copy): string {
  const isToldByPoint = own.generation === newer.generation && typeof own.point === "object";
  return isToldByPoint ? describeCopy(own) : `of ${own.generation}`;
}

/** Warns that silent hosts may have newer replicas. `isChosen`: the operator chose an older state on purpose. */
function unheardText(hosts: readonly string[], isChosen: boolean): string {
  const kept = isChosen ? "" : "; that host keeps a newer recovery point for a week";
  return `${hosts.join(", ")}: no answer; a replica there may be newer than the one here, and will be overwritten${kept}`;
}

/** Whether this host's journal owns the VM, but is older than a record that this host has published. */
function isOlderOwner({ host, claim, had }: Testimony): boolean {
  return had !== undefined && claim?.owner === host;
}

/** Finds a newer copy on another host, if this host has only an old copy of the VM or none. */
export async function newerCopy(
  deps: CopiesDeps,
  domain: string,
  mine: Testimony,
): Promise<Copy | undefined> {
  return (await compareWithOthers(deps, domain, mine)).newer;
}

/**
 * `newer`: the newest copy elsewhere, if it is newer than `own`. `silent`: the hosts whose copies could not be
 * compared.
 */
type Comparison = { newer: Copy | undefined; own: Copy | undefined; silent: string[]; others?: Copy[] };

async function compareWithOthers(deps: CopiesDeps, domain: string, mine: Testimony): Promise<Comparison> {
  const { host, claim, outgoing, incoming, replica } = mine;
  const isRestored = claim !== undefined && isOlderOwner(mine);
  // A migration that has not brought all blocks leaves only the replica that was here before it.
  const hasArrived = incoming !== undefined && incoming.phase !== "receiving" && incoming.missingBlocks === 0;
  const hasMore = claim?.owner === host || hasArrived || outgoing?.phase === "handed-over";
  if (!isRestored && (hasMore || claim?.owner === NOBODY))
    return { newer: undefined, own: undefined, silent: [] };
  const survey = await surveyCopies(deps, domain);
  const [newest] = survey.copies;
  const silent = survey.silent.filter((other) => other !== host);
  // A journal from a backup has a state from the middle of a generation. So any copy of that generation may be newer.
  if (isRestored) {
    const isNewer = newest !== undefined && newest.generation >= claim.generation;
    return { newer: isNewer ? newest : undefined, own: { host, generation: claim.generation }, silent };
  }
  const own =
    replica === undefined ? undefined : await datedCopy(deps, domain, { host, generation: replica });
  const newer = survey.copies.find(
    (other) => own === undefined || (compareCopies(other, own) > 0 && !isPassedOver(other, own)),
  );
  return { newer, own, silent, others: survey.copies };
}
