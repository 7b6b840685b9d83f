/**
 * Collects what this host knows of its VMs, for the lists that users see. The queries to the database and to the data
 * process are batched: a thousand VMs need no more of them than one.
 */

import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { hangingAmong, isAsked } from "../../../storage/files/hanging-disks.ts";
import {
  copiesOf,
  datedReplicas,
  type KnownCopy,
  onMembers,
} from "../../../storage/metadata/known-copies.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { DomainRow, ReplicaSummary } from "../../contract/api.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import type { DomainReport, FullDomainReport, ReportRequest } from "../../ipc/data-side.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { behindBytesOf } from "../replication/replication-rows.ts";
import { olderRow } from "./older-rows.ts";

/** A VM's local record, together with its current state and known copies. */
export type SeenDomain = {
  record: DomainRecord;
  /** The data process's answer about the VM; undefined if it gave none. */
  look: DomainReport | undefined;
  /** The copies that this host knows of, except the one that the VM runs on. `host` is the id of the copy's host. */
  copies: readonly { host: string; summary: ReplicaSummary; isPoint: boolean }[];
  /** Set if the VM's state on this host went back in time, for example because a backup was restored. */
  older: Pick<DomainRow, "older">;
  /** How many blocks the guest has written since the VM came to this host; undefined if that is not known. */
  writtenBlocks: number | undefined;
};

/**
 * Collects what this host knows of each VM in `records`. With `guest`, adds the hypervisor's figures about the guest.
 */
export async function reportsOf(
  deps: ApiDeps,
  records: readonly DomainRecord[],
  { guest = false } = {},
): Promise<SeenDomain[]> {
  const { metadata, placements, self } = deps;
  const [only] = records.length === 1 ? records : [];
  const replicas = Map.groupBy(await datedReplicas(metadata, only?.id), ({ domain }) => domain);
  const replications = Map.groupBy(await metadata.replications.list(only?.id), ({ domain }) => domain);
  const known = records.map(({ id, owner }) =>
    copiesOf(replicas.get(id) ?? [], replications.get(id) ?? []).filter(({ host }) => host !== owner),
  );
  const withPoints = new Set((await metadata.points.list()).map(({ domain }) => domain));
  const asked = records.map((record, index) => {
    const generations = known[index]!.map(({ generation }) => generation);
    // Ask for the replicas' missing blocks only for this host's own VMs: only the owner can count them.
    return {
      record,
      guest,
      generations: record.owner === self ? [...generations, record.generation - 1] : [],
    };
  });
  const looks = await reportAll(deps, asked);
  const seen = records.map(async (record, index): Promise<SeenDomain> => {
    const look = looks[index];
    const left = known[index]!.map((copy, at) => {
      const { host, isPoint = false } = copy;
      const summary = summaryOf(deps, copy, isPoint ? undefined : look?.lacking[at]);
      // If the data process did not answer, replication may still be active, so a recovery point is not "left over".
      const isLeftOver = !isPoint || (look !== undefined && !look.restarting && !look.waitsForDisk);
      return { host, isPoint, summary: isLeftOver ? { ...summary, kind: "left-over" as const } : summary };
    });
    const fresh = [
      ...freshCopies(deps, look),
      ...(withPoints.has(record.id) ? await ownPoint(deps, record) : []),
    ];
    const all = [...fresh, ...left.filter(({ host }) => fresh.every((copy) => copy.host !== host))];
    const copies = onMembers(all, deps.membership);
    const isSaidHere = record.owner === self || placements.view(record.id)?.claim.host === self;
    const older = isSaidHere ? await olderRow(deps, record) : {};
    return { record, look, copies, older, writtenBlocks: look?.lacking[left.length] };
  });
  return Promise.all(seen);
}

/**
 * Returns the replicas that replication keeps up to date on other hosts. Leaves out those without a recovery point yet.
 */
function freshCopies(deps: ApiDeps, look: DomainReport | undefined): SeenDomain["copies"] {
  return (look?.protection ?? []).flatMap((status) => {
    const { host, point } = status;
    if (point === undefined) return [];
    const behindBytes = behindBytesOf(status);
    const blocks = behindBytes && behindBytes / BLOCK_SIZE_BYTES;
    const replica = { host, generation: point.generation, updatedAt: point.atMs };
    return [{ host, isPoint: true, summary: { ...summaryOf(deps, replica, blocks), kind: "replica" } }];
  });
}

/** Returns the local replica if it is at a recovery point. The age that the owner publishes may be stale. */
async function ownPoint(deps: ApiDeps, { id: domain, owner }: DomainRecord): Promise<SeenDomain["copies"]> {
  const { metadata, self: host } = deps;
  const point =
    owner === host ? undefined : (await presentPoint(metadata, { domain, self: host }))?.whole?.point;
  if (point === undefined) return [];
  const replica = { host, generation: point.generation, updatedAt: point.atMs };
  return [{ host, isPoint: true, summary: summaryOf(deps, replica, undefined) }];
}

/** If the data process cannot answer, returns the states in the journal, with the reason. */
async function reportAll(
  { data, metadata }: Pick<ApiDeps, "data" | "metadata">,
  asked: readonly ReportRequest[],
): Promise<(FullDomainReport | undefined)[]> {
  try {
    return await data().status.reportAll(asked);
  } catch (error) {
    const { code } = nodeErrorOf(error);
    if (code !== "DATA_PROCESS_DOWN" && code !== "DATA_PROCESS_SILENT") return [];
    const why =
      code === "DATA_PROCESS_DOWN" ? { restarting: true as const } : { waitsForDisk: true as const };
    const hanging =
      code === "DATA_PROCESS_SILENT" ? await hangingAmong(await metadata.vbds.list(), { reads: true }) : [];
    return asked.map(({ record }) => {
      const hangingDisks = hanging
        .filter(({ domain, path }) => domain === record.id && isAsked(path))
        .map(({ name, path }) => ({ disk: name, path }));
      return {
        hypervisorState: record.state,
        ...why,
        ...(hangingDisks.length > 0 && { hangingDisks }),
        lacking: [],
      };
    });
  }
}

function summaryOf(
  deps: ApiDeps,
  { host, generation, updatedAt }: KnownCopy,
  dirtyBlocks: number | undefined,
): ReplicaSummary {
  return {
    hostName: hostNameOf(deps, host),
    generation,
    // The age is 0 if `dirtyBlocks` is known, because the VM's own host has counted these blocks just now.
    ...(dirtyBlocks === undefined
      ? { ageSeconds: Math.max(0, (Date.now() - updatedAt) / 1000) }
      : { ageSeconds: 0, dirtyBlocks }),
  };
}
