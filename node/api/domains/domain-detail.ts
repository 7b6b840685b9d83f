/** Collects everything that this host knows of one VM, for `show`. */

import { qcow2Names } from "../../../protocol/qcow2-names.ts";
import { readDiskBytes } from "../../../storage/blocks/qcow2-layout.ts";
import { unlessHanging } from "../../../storage/files/hanging-disks.ts";
import { occupiedBytesLater } from "../../../storage/files/path-size.ts";
import { shortagesOf } from "../../../storage/files/space-left.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { hostPaths } from "../../config/host-paths.ts";
import type { DomainDetail, DomainRow, HopReport, LeftOver } from "../../contract/api.ts";
import { describeShortage } from "../../system/space-words.ts";
import type { ApiDeps } from "../deps.ts";
import { withRestart } from "../failover/failover-rows.ts";
import { withToldRestarts } from "../failover/told-restarts.ts";
import { rowCalled } from "../names.ts";
import { adviceOf, alarmOf, revocationAdvice } from "./advice.ts";
import { reportsOf } from "./domain-reports.ts";
import { domainRow, placedRow, withRevocation } from "./domain-rows.ts";
import { leftOver } from "./left-over.ts";
import { withoutSecrets } from "./without-secrets.ts";

export async function showDomain(deps: ApiDeps, query: string): Promise<DomainDetail> {
  let found = await detailOf(deps, query);
  if (found.restart?.state === "ready" || found.restart?.state === "no-copy") {
    await deps.failover.askPromises(found.id);
    found = withRestart(deps, found);
  }
  const [told] = await withToldRestarts(deps, [found]);
  const detail = withRevocation(deps, told!);
  return {
    ...detail,
    ...(deps.singleCopy.has(detail.id) && { isCopyPutAway: true }),
    advice: revocationAdvice(deps, detail) ?? detail.advice,
  };
}

async function detailOf(deps: ApiDeps, query: string): Promise<DomainDetail> {
  const { metadata, placements, self, peers } = deps;
  const record = await metadata.domains.find(query);
  if (record === undefined) {
    const byId = placements.view(query);
    const views = byId === undefined ? placements.named(query) : [byId];
    const rows = await Promise.all(views.map((view) => placedRow(deps, view)));
    const placement = rowCalled(rows, query, self);
    const advice = `it is on ${placement.hostName}, according to ${placement.seenBy}; run this on the VM's host for details`;
    const stateDetail = await deps
      .data()
      .status.problemOf(placement.id)
      .catch(() => undefined);
    return {
      ...placement,
      hypervisor: "unknown",
      advice,
      ...(stateDetail === undefined ? {} : { stateDetail }),
    };
  }
  const [looked] = await reportsOf(deps, [record], { guest: record.owner === self });
  const seen = looked!.look;
  const row = domainRow(deps, looked!);
  const vbds = filesOf(record, await metadata.vbds.list(record.id));
  const history = await metadata.history.list(record.id);
  const kept = vbds.some((vbd) => vbd.kept !== undefined) ? await keptCopies(deps, record) : [];
  const lastHop = history.find(({ outcome }) => outcome === "completed");
  const lastMove = record.owner === self ? await lastMoveOf(deps, record) : undefined;
  const points = history[0]?.outcome === "fenced" ? await pointsHere(deps, row) : undefined;
  const sizes = await Promise.all(
    vbds.map(({ name, path }) => sizesOf(path, { isQcow2: qcow2Names(record).includes(name) })),
  );
  return {
    ...row,
    hypervisor: record.hypervisor,
    config: withoutSecrets(record),
    createdAt: new Date(record.createdAt).toISOString(),
    ...(seen?.detail === undefined ? {} : { stateDetail: seen.detail }),
    vbdFiles: vbds.map(({ name, path }, index) => ({
      name,
      path,
      attachment: seen?.attachment ?? "closed",
      ...sizes[index],
      ...(seen?.uris?.[name] && { uri: seen.uris[name] }),
    })),
    ...(seen?.guest === undefined ? {} : { guest: seen.guest }),
    ...(await spaceWarnings(deps.dataDir, vbds)),
    ...(kept.length > 0 && { kept }),
    ...(lastHop === undefined ? {} : { lastHop: JSON.parse(lastHop.figures) as HopReport }),
    ...(lastMove === undefined ? {} : { lastMove }),
    advice:
      (await alarmOf(row, { newest: history[0], isMine: record.owner === self, points })) ??
      adviceOf(row, {
        isMine: record.owner === self,
        hypervisor: record.hypervisor,
        seen,
        ownerName: peers.nameOf(record.owner),
        wasOff: record.leftAs !== undefined,
      }),
  };
}

/** Leaves out old copies of disks that the VM no longer has. */
export function filesOf({ vbds }: Pick<DomainRecord, "vbds">, files: readonly VbdRecord[]): VbdRecord[] {
  return files.filter(({ name }) => vbds.some((vbd) => vbd.name === name));
}

async function keptCopies(deps: ApiDeps, { id }: DomainRecord): Promise<LeftOver[]> {
  const files = await leftOver(deps, id).catch(() => []);
  return files.filter(({ generation }) => generation > 0);
}

/** Returns the names of the VM's recovery points on this host; undefined while the data process cannot tell. */
async function pointsHere(deps: ApiDeps, row: DomainRow): Promise<string[] | undefined> {
  if (row.restarting || row.waitsForDisk) return undefined;
  const held = await deps
    .data()
    .replication.heldPoints(row.id)
    .catch(() => undefined);
  return held && [...held.points, ...(held.setAside ?? [])].map(({ name }) => name);
}

/**
 * Returns from which host the VM came, according to its signed ownership history; undefined if the VM was created here.
 */
async function lastMoveOf(
  { recovery }: ApiDeps,
  { id, generation }: DomainRecord,
): Promise<DomainDetail["lastMove"]> {
  const source = await recovery.cameFrom(id, generation);
  return source && { generation, fromName: source.name, at: new Date(source.timeMs).toISOString() };
}

/**
 * Returns the space that a file occupies, and the size of the disk in a qcow2 image. Leaves out what cannot be read: the
 * file may be missing, hang, or be a copy that is still arriving and has no header yet.
 */
async function sizesOf(
  path: string,
  { isQcow2 }: { isQcow2: boolean },
): Promise<{ bytesAllocated?: number; qcow2Bytes?: number }> {
  const ask = (read: typeof readDiskBytes): Promise<number | undefined> =>
    unlessHanging(path, () => read(path)).catch(() => undefined);
  const bytesAllocated = await ask(occupiedBytesLater);
  const qcow2Bytes = isQcow2 ? await ask(readDiskBytes) : undefined;
  return {
    ...(bytesAllocated !== undefined && { bytesAllocated }),
    ...(qcow2Bytes !== undefined && { qcow2Bytes }),
  };
}

/**
 * Makes the warnings of `show` about nearly full disks: the one with the journal, and those with the VM's virtual
 * disks.
 */
async function spaceWarnings(
  dataDir: string,
  vbds: readonly { path: string }[],
): Promise<{ warnings?: readonly string[] }> {
  const { metadata: journal } = hostPaths(dataDir);
  const found = await shortagesOf({ journal, vbds: vbds.map(({ path }) => path) });
  if (found.length === 0) return {};
  return {
    warnings: found.map((shortage) => {
      const { found, costs, remedy } = describeShortage(shortage);
      return `${found}; ${costs}; ${remedy}`;
    }),
  };
}
