/** Ends a VM's conflicts as the operator has decided: puts the kept blocks back, or accepts the live disks. */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { toType } from "../../../protocol/command-text.ts";
import { BLOCK_SIZE_BYTES, type BlockIndex } from "../../../protocol/units.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { SUM_UNKNOWN, sumOf } from "../../../storage/sums/block-sum.ts";
import type { Resolution, ResolvedConflicts } from "../../contract/schemas/checks.ts";
import { NodeError } from "../../errors/errors.ts";
import { refuseUnlessOff } from "../domains/copies/purge.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";
import { isUnwritten, showsWrite } from "../domains/disks/vbd-identity.ts";
import { LinkLost } from "../transfer/connection.ts";
import type { CheckLinks } from "./check-links.ts";
import { blocksIn, type KeepingDeps, type KeptBlock, keptFileOf } from "./kept-blocks.ts";
import { type LiveDeps, LiveWrites } from "./live-writes.ts";
import { sumsIn } from "./matching-blocks.ts";
import { openDoubts } from "./open-doubts.ts";
import { renewedIdentity, writeTo } from "./own-writes.ts";
import type { Doubt } from "./requests.ts";
import { replaceBlocks } from "./slice-check.ts";

type Deps = LiveDeps & KeepingDeps & { self: string; nameOf(host: string): Promise<string> };
/** `accepted`: for `accept`, the blocks of each disk that are accepted already. The others are added, to count each once. */
type Decision = {
  how: Resolution;
  hosts: readonly string[];
  links: CheckLinks;
  accepted: readonly BlockBitmap[];
};

/** Counts blocks of one of this host's VMs as written. Ignores a disk that the VM no longer has. */
export function countAsWritten(
  deps: LiveDeps,
  record: DomainRecord,
  disk: string,
  blocks: readonly BlockIndex[],
): Promise<void> {
  const { domains } = deps;
  const isOpen = (): boolean => domains.vbds.attachment(record.id) !== undefined;
  const wasOpen = isOpen();
  return domains.jobs.run(record, wasOpen ? "check" : "change", async () => {
    const present = await domains.mine(record.id);
    if (wasOpen && !isOpen()) throw new Error("the VM was stopped meanwhile");
    const vbd = present.vbds.findIndex(({ name }) => name === disk);
    if (vbd >= 0) await new LiveWrites(deps, present, vbd).add(blocks);
  });
}

/** May be repeated after a failure. Throws DOMAIN_STATE, VBD_BUSY, CONFLICT_STAYS. */
export function resolveConflicts(
  deps: Deps,
  record: DomainRecord,
  decision: Decision,
): Promise<ResolvedConflicts> {
  if (decision.how === "accept") return resolveEach(deps, record, decision);
  return withClosedDisks(deps, record, (present) => resolveEach(deps, present, decision));
}

/** Lets `write` change the files of a VM that is off. Throws DOMAIN_STATE, VBD_BUSY. */
export function withClosedDisks<T>(
  { domains }: LiveDeps,
  record: DomainRecord,
  write: (present: DomainRecord) => Promise<T>,
): Promise<T> {
  const refuseRunning = (): Promise<void> => refuseUnlessOff(domains.hypervisor(record.hypervisor), record);
  const work = async (): Promise<T> => {
    await refuseRunning();
    await domains.closeLeft(record);
    // libvirt may have given the VM other files since the check.
    const present = await domains.fit(await domains.mine(record.id));
    for (const vbd of await domains.vbds.vbdsOf(present)) await domains.vbds.gate.refuseUsed(vbd);
    return domains.vbds.changeEnded(present, () => write(present));
  };
  // Refuse before the job ends a running VM's backups.
  return refuseRunning().then(() => domains.jobs.run(record, "change", work));
}

async function resolveEach(
  deps: Deps,
  record: DomainRecord,
  { how, hosts, links, accepted }: Decision,
): Promise<ResolvedConflicts> {
  const { id: domain, name, generation } = record;
  const result = {
    domain,
    name,
    resolvedBytes: 0,
    overwrittenBytes: 0,
    unverifiedBytes: 0,
    unheard: [] as string[],
  };
  const accept = async (disk: string, blocks: readonly BlockIndex[]): Promise<void> => {
    await countAsWritten(deps, record, disk, blocks);
    const set = accepted[record.vbds.findIndex((vbd) => vbd.name === disk)];
    for (const block of blocks) if (set !== undefined && block < set.blockCount) set.add(block);
  };
  // Do this first: each host, also this one, drops its doubts when it answers `conflict`.
  if (how === "accept")
    for (const [disk, doubts] of Map.groupBy(await openDoubts(deps, domain), ({ disk }) => disk))
      await accept(
        disk,
        doubts.map(({ block }) => block),
      );
  for (const host of hosts) {
    const stays = async (reason: string, remedy: string): Promise<NodeError> =>
      new NodeError("CONFLICT_STAYS", { domain: name, host: await deps.nameOf(host), reason, remedy });
    let isSkipped = false;
    for (let resolved: string | undefined; ; ) {
      const answer = await links
        .ask(host, "conflict", {
          domain,
          generation,
          how: how === "accept" ? how : "put-back",
          resolved,
          stays: isSkipped,
        })
        .catch(async (error: Error) => {
          if (!(error instanceof LinkLost))
            throw await stays(error.message, "remove the cause, and type the command again");
          result.unheard.push(await deps.nameOf(host));
          return undefined;
        });
      if (answer?.next === undefined) break;
      const file = keptFileOf(answer.next.name);
      if (file === undefined || file.name <= (resolved ?? ""))
        throw new NodeError("PEER_MISBEHAVED", {
          reason: "its list of the blocks that a check has saved is invalid",
        });
      isSkipped = how === "put-back" && file.kind === "unverified";
      if (isSkipped) result.unverifiedBytes += file.blocks.length * BLOCK_SIZE_BYTES;
      else if (how === "accept") await accept(file.disk, file.blocks);
      else {
        const blocks = blocksIn(file, Buffer.from(answer.next.contents, "base64"));
        const remedy = `restore a backup, or accept the disks with ${toType`sojourn check ${name} --accept`}`;
        if (blocks === undefined) throw await stays(`its file ${file.name} is damaged`, remedy);
        const sparesProven = how === "put-back";
        const { written, overwritten, spared } = await putBack(deps, record, {
          disk: presentName(deps.doubts.of(domain), file.disk, blocks),
          blocks,
          sparesProven,
        });
        isSkipped = spared > 0;
        result.unverifiedBytes += spared * BLOCK_SIZE_BYTES;
        result.resolvedBytes += written * BLOCK_SIZE_BYTES;
        result.overwrittenBytes += overwritten * BLOCK_SIZE_BYTES;
      }
      resolved = file.name;
    }
  }
  for (const { population } of accepted) result.resolvedBytes += population * BLOCK_SIZE_BYTES;
  return result;
}

/** Kept blocks have the name that their disk had at the check. Their doubts have followed its renames since. */
function presentName(doubts: readonly Doubt[], disk: string, blocks: readonly KeptBlock[]): string {
  const kept = new Set(
    blocks.map(({ block, liveSum, contents }) => `${block} ${liveSum} ${sumOf(contents)}`),
  );
  const same = doubts.filter(({ block, liveSum, otherSum }) => kept.has(`${block} ${liveSum} ${otherSum}`));
  return same.some((doubt) => doubt.disk === disk) ? disk : (same[0]?.disk ?? disk);
}

/**
 * Restores the saved blocks, except where the live disk has changed since the check. With `sparesProven`, also leaves
 * the live blocks that are proven. Returns block counts.
 */
export async function putBack(
  deps: LiveDeps & KeepingDeps,
  record: DomainRecord,
  {
    disk,
    blocks,
    sparesProven = false,
  }: { disk: string; blocks: readonly KeptBlock[]; sparesProven?: boolean },
): Promise<{ written: number; overwritten: number; spared: number }> {
  const { domains } = deps;
  const index = record.vbds.findIndex(({ name }) => name === disk);
  const vbd = (await domains.vbds.vbdsOf(record))[index];
  if (vbd === undefined) return { written: 0, overwritten: blocks.length, spared: 0 };
  const present = await sumsIn(
    vbd,
    blocks.map(({ block }) => block),
  );
  const differing = blocks.flatMap((kept) => {
    const sum = present.get(kept.block);
    return sum === undefined || sum === sumOf(kept.contents) ? [] : [{ ...kept, sum }];
  });
  const unchanged = differing.filter(({ sum, liveSum }) => sum === liveSum || sum === SUM_UNKNOWN);
  const own = sparesProven
    ? await new LiveWrites(deps, record, index).ownSums(unchanged, { isLocked: true })
    : [];
  const wanted = new Map<BlockIndex, Uint8Array>(
    unchanged.filter((_, at) => !own[at]?.isProven).map(({ block, contents }) => [block, contents]),
  );
  const counts = {
    written: wanted.size,
    overwritten: differing.length - unchanged.length,
    spared: unchanged.length - wanted.size,
  };
  // After an adoption the VM may have the kept bytes already, while other copies have the doubted ones.
  const doubted = deps.doubts.ofDisk(record.id, disk);
  const same = blocks.filter(
    ({ block, contents }) => doubted.has(block) && present.get(block) === sumOf(contents),
  );
  const decided = new Set([...wanted.keys(), ...same.map(({ block }) => block)]);
  if (decided.size > 0) await new LiveWrites(deps, record, index).add([...decided]);
  if (wanted.size > 0) await overwrite(deps, record, vbd, wanted);
  await deps.doubts.notePutBack(record, disk, decided);
  return counts;
}

/** Writes the blocks to a closed disk, and keeps their former bytes aside. */
async function overwrite(
  deps: LiveDeps & KeepingDeps,
  record: DomainRecord,
  vbd: VbdRecord,
  wanted: ReadonlyMap<BlockIndex, Uint8Array>,
): Promise<void> {
  const { domains, metadata } = deps;
  const { name: disk, path, identity } = vbd;
  const [isForeign, isCertain] = [await showsWrite(vbd), await isUnwritten(vbd)];
  await writeTo(domains.vbds.gate, withFormats(record, [vbd])[0]!, (file) =>
    replaceBlocks(deps, { domain: record.id, disk, path, file }, wanted),
  );
  if (!isForeign)
    await metadata.journal.commit({
      vbds: [{ ...vbd, identity: await renewedIdentity(path, identity!, { isCertain }) }],
    });
}
