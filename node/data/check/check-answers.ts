/** Answers the requests of `requests.ts`, and decides which host may ask what (CHECKS.md §24.4). */

import { BLOCK_SIZE_BYTES, type BlockIndex } from "../../../protocol/units.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { untilAborted } from "../../../storage/queues.ts";
import { sumOf } from "../../../storage/sums/block-sum.ts";
import type { ControlSide } from "../../ipc/control-side.ts";
import type { AcceptedBlocks } from "./accepted-blocks.ts";
import type { CheckResults } from "./check-results.ts";
import { rowsAfter } from "./check-rows.ts";
import { type CheckRuns, FOLLOWED_MS } from "./check-runs.ts";
import type { DoubtSharing } from "./doubt-sharing.ts";
import type { HostCopiesDeps } from "./host-copies.ts";
import { keptFileOf, nextConflict, readKept } from "./kept-blocks.ts";
import { compareWithLive } from "./live-comparison.ts";
import type { LiveDeps } from "./live-writes.ts";
import { readBlocks } from "./matching-blocks.ts";
import { openDoubts } from "./open-doubts.ts";
import type { Answers, Params } from "./requests.ts";
import type { StoredCopy } from "./stored-copy.ts";

export type AnswersDeps = HostCopiesDeps &
  LiveDeps & { control: Pick<ControlSide, "doubtOfArrival" | "holdersOf"> };
type Deps = AnswersDeps & {
  runs: CheckRuns;
  sharing: DoubtSharing;
  accepted: AcceptedBlocks;
  results: CheckResults;
  copiesOf(domain: string): Promise<StoredCopy[]>;
};

/** How long `follow` waits for the end of a check. */
const FOLLOW_MS = 500;
/** How long `begin` waits for a point that makes the replica complete. */
const FIRST_POINT_MS = 5_000;
const OTHER_OWNER = "this host knows another owner of the VM";
const NO_RECORD = "the VM's host has no record of this copy";

export function checkAnswers(deps: Deps): Answers {
  const { metadata, domains, runs, results, clock, paths, doubts, sharing } = deps;
  return {
    holders: ({ domain }) => deps.control.holdersOf(domain),
    begin: async ({ domain }) => {
      const record = await metadata.domains.get(domain);
      if (record === undefined) return {};
      // A copy that a migration is writing to is not listed, so it must not be reported as checked.
      if (record.owner !== deps.self && domains.jobs.isMoving(domain))
        throw new Error("the VM is being migrated");
      await untilFirstPoint(deps, domain);
      if (record.owner === deps.self) await openDoubts(deps, domain);
      const copies = await deps.copiesOf(domain);
      const present = runs.of(domain);
      const joins = present !== undefined && runs.isFollowed(present);
      return { run: (joins ? present : runs.begin(domain, copies, clock.nowMs() + FOLLOWED_MS)).id };
    },
    follow: async ({ domain, run: id }) => {
      const run = runs.of(domain);
      if (run?.id !== id)
        throw new Error("the daemon on this host was restarted, or has begun another check");
      run.followedUntilMs = clock.nowMs() + FOLLOWED_MS;
      await untilAborted(run.ended, AbortSignal.timeout(FOLLOW_MS)).catch(() => undefined);
      if (run.isOver) return { ...run.progress, copies: await rowsAfter(deps, domain, run.copies) };
      const waitsForPoint =
        domains.jobs.list(["mend"], domain).length > 0 && domains.jobs.list(["reception"], domain).length > 0;
      return { ...run.progress, ...(waitsForPoint && { waitsForPoint }) };
    },
    compare: async (params, host) => {
      const known = await owned(deps, params.domain);
      if (!(await hasCopy(deps, known, host))) return { reason: NO_RECORD, isPassing: false };
      return domains.jobs.run(known, "check", async ({ signal }) =>
        compareWithLive(deps, { ...params, host, signal, record: await domains.mine(params.domain) }),
      );
    },
    doubt: async ({ domain, doubts: found }, host) => {
      if (!(await hasCopy(deps, await owned(deps, domain), host))) throw new Error(NO_RECORD);
      await sharing.reported(domain, host, found);
      return {};
    },
    doubts: async (params, host) => {
      const record = await metadata.domains.get(params.domain);
      if (record === undefined && params.doubts.length === 0) return {};
      if (record === undefined || record.owner === deps.self || !(await isOwner(deps, record, host, params)))
        throw new Error(OTHER_OWNER);
      await sharing.told(record.id, host, params.doubts);
      return {};
    },
    blocks: async (params, host) => {
      const record = await metadata.domains.get(params.domain);
      const mayRead =
        record && ((await hasCopy(deps, record, host)) || (await isOwner(deps, record, host, params)));
      const found = mayRead ? await matchingHere(deps, record, params) : [];
      return { found: [...found].map(([block, contents]) => [block, contents.toString("base64")]) };
    },
    conflict: async ({ domain, resolved, stays = false, how, generation }, host) => {
      const record = await metadata.domains.get(domain);
      const isLive = (result: { domain: string; kind: string }): boolean =>
        result.domain === domain && result.kind === "live";
      const hasAny =
        results.all().some(isLive) ||
        doubts.of(domain).length > 0 ||
        (await nextConflict(paths, domain, undefined)) !== undefined;
      if (record === undefined || !hasAny) return {};
      if (!(await isOwner(deps, record, host, { generation }))) throw new Error(OTHER_OWNER);
      if (how === "accept") await results.drop(isLive);
      const ended = stays ? undefined : keptFileOf(resolved ?? "");
      await doubts.remove(
        domain,
        ({ disk, block }) => how === "accept" || (disk === ended?.disk && ended.blocks.includes(block)),
      );
      if (how === "accept" && ended?.kind === "unverified") await deps.accepted.begin(domain, ended);
      const name = await nextConflict(paths, domain, resolved, { stays });
      if (name === undefined) return deps.accepted.settle().then(() => ({}));
      return {
        next: {
          name,
          contents: how === "accept" ? "" : (await readKept(paths, domain, name)).toString("base64"),
        },
      };
    },
  };
}

async function untilFirstPoint({ points, domains }: Deps, domain: string): Promise<void> {
  const [reception] = domains.jobs.list(["reception"], domain);
  if (reception !== undefined && (await points.list(domain)).length === 0)
    await untilAborted(reception.finished, AbortSignal.timeout(FIRST_POINT_MS)).catch(() => undefined);
}

async function owned(deps: Deps, domain: string): Promise<DomainRecord> {
  const record = await deps.metadata.domains.get(domain);
  if (record?.owner !== deps.self) throw new Error("the VM is not on this host");
  return record;
}

async function hasCopy({ metadata, self }: Deps, { id }: DomainRecord, host: string): Promise<boolean> {
  const [labels, replications, terms] = await Promise.all([
    metadata.replicas.list(id),
    metadata.replications.list(id),
    metadata.terms.get(id),
  ]);
  return (
    host === self ||
    [...labels, ...replications, ...(terms?.schedules ?? [])].some((each) => each.host === host)
  );
}

async function isOwner(
  { control }: Deps,
  known: DomainRecord,
  owner: string,
  { generation = 0 }: { generation?: number | undefined },
): Promise<boolean> {
  if (known.owner === owner) return true;
  return (
    generation > known.generation &&
    (await control.doubtOfArrival(known.id, { owner, generation })) === undefined
  );
}

/** Finds blocks by checksum: first in this host's live disk or copy, then in the undo logs of older points. */
async function matchingHere(
  { domains, points }: Deps,
  record: DomainRecord,
  { disk, wanted }: Params<"blocks">,
): Promise<Map<BlockIndex, Buffer>> {
  const sums = new Map(wanted);
  const file = (await domains.vbds.filesOf(record)).find(({ name }) => name === disk);
  const read = file === undefined ? [] : await readBlocks(file.path, sums.keys());
  const found = new Map([...read].filter(([block, contents]) => sumOf(contents) === sums.get(block)));
  const oldest = found.size < sums.size ? (await points.list(record.id)).at(-1) : undefined;
  // Ignore the error: the logs are damaged, or the replica is in use.
  const pinned =
    oldest &&
    (await points
      .pin(record.id, { point: oldest.name, isForCheck: true, onEnd: async () => {} })
      .catch(() => undefined));
  try {
    for (const log of pinned?.vbds.find(({ name }) => name === disk)?.segments() ?? [])
      for (const [start, sum] of sums) {
        if (found.has(start) || start >= log.blocks.blockCount || !log.blocks.has(start)) continue;
        const contents = Buffer.alloc(BLOCK_SIZE_BYTES);
        log.read({ start, count: 1 }, contents);
        if (sumOf(contents) === sum) found.set(start, contents);
      }
    return found;
  } finally {
    await pinned?.release();
  }
}
