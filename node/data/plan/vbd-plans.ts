/** Finds out what a migration would send of each disk, for `sojourn plan`. */

import { chooseSyncMethod, type LadderFacts } from "../../../protocol/ladder.ts";
import type { CopyAtDestination } from "../../../protocol/messages.ts";
import { nameOfPoint } from "../../../protocol/points/messages.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { allocatedNonZeroBlocks } from "../../../storage/blocks/digests.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { PlanVbd } from "../../contract/api.ts";
import type { PlannedProbe } from "../../ipc/data-side.ts";
import { openCopy } from "../attachment/copy-attachment.ts";
import { readGenerationLog } from "../domains/disks/stored-log.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Replication } from "../replication/replication.ts";

export type VbdPlansDeps = {
  domains: HostDomains;
  metadata: Metadata;
  replication: Pick<Replication, "since" | "lacking">;
};

export async function planVbds(
  { domains, metadata, replication }: VbdPlansDeps,
  query: string,
  probes: readonly PlannedProbe[],
): Promise<(readonly PlanVbd[])[]> {
  // Call `writesOf` first: it updates the sizes in the VM's record.
  const { written, untrusted } = await domains.writesOf(await domains.mine(query));
  const record = await domains.mine(query);
  const log = await readGenerationLog(metadata, record);
  const files = await domains.vbds.filesOf(record);
  const allocated = new Map<number, number>();
  const allocatedBlocks = async (vbd: number): Promise<number> => {
    const known = allocated.get(vbd);
    if (known !== undefined) return known;
    const store = openCopy(files[vbd]!);
    try {
      const blocks = (await allocatedNonZeroBlocks(store, { isExact: true }))?.population;
      const count = blocks ?? written[vbd]!.blockCount;
      allocated.set(vbd, count);
      return count;
    } finally {
      await store.close();
    }
  };
  const planVbd = async (
    copy: CopyAtDestination,
    vbd: number,
    point: LadderFacts["point"],
  ): Promise<PlanVbd> => {
    const since = copy.kind === "replica" ? log.since(copy.generation)?.[vbd] : undefined;
    since?.union(written[vbd]!);
    const { generation } = record;
    const choice = chooseSyncMethod({ copy, generation, since, untrusted: untrusted[vbd], point });
    const blocks =
      choice.rung === "bitmaps" ? (point?.since ?? since!).population : await allocatedBlocks(vbd);
    const { name, origin } = files[vbd]!;
    return { name, ...choice, blocks, bytes: blocks * BLOCK_SIZE_BYTES, ...(origin && { origin }) };
  };
  const plans: (readonly PlanVbd[])[] = [];
  for (const probe of probes) {
    const rows: PlanVbd[] = [];
    if ("copies" in probe) {
      const { exact } = probe;
      const since = exact && (await replication.since(record, exact.host, exact.point, written));
      const name = exact && nameOfPoint(exact.point);
      for (const [vbd, copy] of probe.copies.entries()) {
        const row = await planVbd(
          copy,
          vbd,
          name !== undefined && since ? { name, since: since[vbd]! } : undefined,
        );
        if (name === undefined || row.rung !== "hashes") rows.push(row);
        else {
          const why = untrusted[vbd] ?? (await replication.lacking.whyUnknown(record));
          rows.push({
            ...row,
            reason: `replica of point ${name}, but the writes since are not known: ${why}`,
          });
        }
      }
    }
    plans.push(rows);
  }
  return plans;
}
