/** Lists all that this host stores of a VM beside its live disks, each with its way of being checked. */

import { existsSync } from "node:fs";
import { basename } from "node:path";
import { layersOf } from "../../../protocol/layers.ts";
import { nameOfState } from "../../../protocol/points/kept.ts";
import { occupiedBytes } from "../../../storage/files/path-size.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Attachment } from "../attachment/attachment.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";
import { checkLayers } from "../layers/layer-check.ts";
import type { FetchingDeps } from "../layers/layer-fetch.ts";
import type { IncomingPoints } from "../replication/incoming-points.ts";
import { imageIn, logIn, type Shelf, sumsOfShelf } from "../replication/set-aside.ts";
import { addNote } from "./check-results.ts";
import { findingOf } from "./findings.ts";
import { hasLostEnd, writeTo } from "./own-writes.ts";
import { ReplicaCheck, type ReplicaCheckDeps } from "./replica-check.ts";
import { SLICE_BLOCKS_MAX } from "./slice.ts";
import { SliceCheck } from "./slice-check.ts";
import type { Pass, StoredCopy } from "./stored-copy.ts";
import { checkUndoLog } from "./undo-check.ts";

export type HostCopiesDeps = ReplicaCheckDeps &
  FetchingDeps & { points: Pick<IncomingPoints, "list" | "shelves"> };

/** The layers that were mended while a guest had the damaged files open. */
const staleLayers = new WeakMap<Attachment, string[]>();

export async function copiesOnHost(deps: HostCopiesDeps, domain: string): Promise<StoredCopy[]> {
  const record = await deps.metadata.domains.get(domain);
  if (record === undefined) return [];
  const replica = await replicaOf(deps, record, { compares: true });
  const hasLayers = (replica !== undefined || record.owner === deps.self) && layersOf(record).length > 0;
  return [
    ...(replica === undefined ? [] : [replica]),
    ...(hasLayers ? [layersCopy(deps, record)] : []),
    ...(await deps.points.shelves(domain)).map((shelf) => setAsideCopy(deps, shelf)),
  ];
}

/** Returns this host's replica or old copy; undefined if it has no complete one. */
export async function replicaOf(
  deps: HostCopiesDeps,
  record: DomainRecord,
  options: { compares: boolean },
): Promise<StoredCopy | undefined> {
  const points = await deps.points.list(record.id);
  if (points.length === 0) return undefined;
  const files = await deps.metadata.vbds.list(record.id);
  return {
    domain: record.id,
    kind: "replica",
    dataBytes: points.reduce((sum, { bytes }) => sum + bytes, bytesIn(files)),
    check: (pass) => new ReplicaCheck(deps, record, pass, options).run(),
  };
}

function layersCopy(deps: HostCopiesDeps, record: DomainRecord): StoredCopy {
  const check = async ({ tally, signal, onRead, holders }: Pass): Promise<void> => {
    const hosts = (await holders()).hosts.filter((host) => host !== deps.self);
    const guest = deps.domains.vbds.attachment(record.id);
    for (const { use, state, sizeBytes, reason } of await checkLayers(deps, record, {
      hosts,
      signal,
      onRead,
    })) {
      tally.readBytes += sizeBytes;
      if (state !== "sound")
        tally.findings.push(findingOf({ kind: state, disk: use, ...(reason && { reason }) }));
      if (state === "mended" && guest !== undefined)
        staleLayers.set(guest, [...(staleLayers.get(guest) ?? []), use]);
    }
    const reason = "the running guest still reads the damaged file; stop and start the VM, or migrate it";
    for (const disk of (guest && staleLayers.get(guest)) ?? [])
      tally.findings.push(findingOf({ kind: "damaged", disk, reason }));
  };
  const dataBytes = layersOf(record).reduce((sum, { sizeBytes }) => sum + sizeBytes, 0);
  return { domain: record.id, kind: "layer", dataBytes, check };
}

function setAsideCopy(deps: HostCopiesDeps, shelf: Shelf): StoredCopy {
  const { folder, held, domain: record } = shelf;
  const { id: domain } = record;
  const images = withFormats(record, record.vbds).map((vbd) => ({ ...vbd, path: imageIn(folder, vbd) }));
  const checkImage = async (pass: Pass, image: (typeof images)[number]): Promise<void> => {
    const { name, path } = image;
    if (!existsSync(path))
      return void pass.tally.findings.push(
        findingOf({ kind: "damaged", disk: name, reason: `${path} is missing` }),
      );
    const sums = sumsOfShelf(shelf, image);
    const slices = new SliceCheck(deps, pass, {
      ...{ domain, name, path, sums, isBorrowed: false, isForeign: false },
      overwritten: () => [],
      mend: (work) => writeTo(image, work),
      editSums: async () => false,
    });
    try {
      for (let start = 0; start < sums.blockCount; ) {
        const done = await slices.check({
          start,
          count: Math.min(SLICE_BLOCKS_MAX, sums.blockCount - start),
        });
        start += done.count;
        await pass.onRead(done.readBytes);
      }
      if (hasLostEnd(image))
        pass.tally.findings.push(findingOf({ kind: "damaged", disk: name, reason: "it has lost its end" }));
    } finally {
      await sums.close();
    }
  };
  const check = async (pass: Pass): Promise<void> => {
    for (const image of images) await checkImage(pass, image);
    if (pass.tally.unknownBytes > 0)
      addNote(pass.tally, "some blocks have no checksums, so damage there is not found");
    for (const { undo, logs, ...state } of held.older)
      for (const { vbd: disk, blocks: blocksMin } of logs) {
        const path = logIn(folder, disk, undo);
        const open = async () => (existsSync(path) ? deps.domains.vbds.undoLogs.open(path, 0) : "missing");
        if (!(await checkUndoLog(pass, { disk, point: nameOfState(state), path, blocksMin, open }))) return;
      }
  };
  const label = basename(folder).slice(0, "points-".length + 8);
  return { domain, kind: "set-aside", label, path: folder, dataBytes: bytesIn(images), check };
}

function bytesIn(files: readonly { path: string }[]): number {
  return files.reduce((sum, { path }) => sum + (existsSync(path) ? occupiedBytes(path) : 0), 0);
}
