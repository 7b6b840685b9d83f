/** Checks the copies that never change: points that were set aside, and states that restores have replaced. */

import { existsSync, realpathSync, statSync } from "node:fs";
import { basename, join } from "node:path";
import { isDeepStrictEqual } from "node:util";
import { nameOfState } from "../../../protocol/points/kept.ts";
import { occupiedBytes, sizeOfPath } from "../../../storage/files/path-size.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import type { Finding } from "../../contract/schemas/checks.ts";
import { type BackupList, examineList, LIST, stampOf, writeList } from "../../formats/backup/backup-list.ts";
import { checkFile, damageTexts } from "../../formats/backup/folder-check.ts";
import { type FolderFile, imagesIn, layersIn, sumFilesOf } from "../../formats/backup/folder-files.ts";
import type { CopyFile } from "../attachment/copy-attachment.ts";
import { MANIFEST, setAsideFolders } from "../domains/copies/undo-files.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { IncomingPoints } from "../replicas/incoming-points.ts";
import { imageIn, logIn, type Shelf, sumsOfShelf } from "../replicas/set-aside.ts";
import { filesOfReplaced, replacedFolders } from "../restore/replaced-states.ts";
import { addNote } from "./check-results.ts";
import { findingOf } from "./findings.ts";
import type { KeepingDeps } from "./kept-blocks.ts";
import { hasLostEnd, writeTo } from "./own-writes.ts";
import { SLICE_BLOCKS_MAX } from "./slice.ts";
import { SliceCheck } from "./slice-check.ts";
import type { Pass, StoredCopy } from "./stored-copy.ts";
import { checkUndoLog, type InheritedDamage } from "./undo-check.ts";

export type AsideDeps = KeepingDeps & {
  domains: HostDomains;
  points: Pick<IncomingPoints, "shelves" | "sealAside">;
};

/** The check may change `sums`, and the caller seals them. */
type Image = CopyFile & { domain: string; name: string; sums: SumFile };

const SHELF_LABEL_LENGTH = "points-12345678".length;

export async function asideCopies(deps: AsideDeps, domain: string): Promise<StoredCopy[]> {
  const folders = (await setAsideFolders(deps.paths, domain)).filter((each) =>
    existsSync(join(each, MANIFEST)),
  );
  const shelves = folders.length === 0 ? [] : await deps.points.shelves(domain);
  const setAside = folders.map((path): StoredCopy => {
    const shelf = shelves.find(({ folder }) => folder === path);
    return {
      domain,
      kind: "set-aside",
      label: basename(path).slice(0, SHELF_LABEL_LENGTH),
      path,
      dataBytes: bytesIn(shelf === undefined ? [] : imagesOf(shelf)),
      check: async (pass) =>
        shelf
          ? checkShelf(deps, pass, shelf)
          : found(pass, "damaged", `its ${MANIFEST} cannot be read; only you can delete ${path}`),
    };
  });
  const replaced = replacedFolders(deps.paths, domain).map(
    (path): StoredCopy => ({
      domain,
      kind: "replaced",
      label: basename(path),
      path,
      dataBytes: bytesIn(filesOfReplaced(path).map((file) => ({ path: file }))),
      check: (pass) => checkReplaced(deps, pass, { domain, folder: path }),
    }),
  );
  return [...setAside, ...replaced];
}

async function checkShelf(deps: AsideDeps, pass: Pass, shelf: Shelf): Promise<void> {
  const { folder, held } = shelf;
  for (const image of imagesOf(shelf)) {
    const sums = sumsOfShelf(shelf, image, { readOnly: false });
    try {
      await checkImage(deps, pass, { ...image, domain: held.domain, sums });
    } finally {
      const seal = await sums.seal().finally(() => sums.close());
      if (!isDeepStrictEqual(seal, shelf.seals[image.name]))
        await deps.points.sealAside(shelf, image.name, seal);
    }
  }
  const inherited: InheritedDamage = new Map();
  for (const { undo, logs, ...state } of held.older)
    for (const { vbd: disk, blocks: blocksMin } of logs) {
      const path = logIn(folder, disk, undo);
      const open = async () => (existsSync(path) ? deps.domains.vbds.undoLogs.open(path, 0) : "missing");
      if (!(await checkUndoLog(pass, { disk, point: nameOfState(state), path, blocksMin, open }, inherited)))
        return;
    }
}

async function checkReplaced(
  deps: AsideDeps,
  pass: Pass,
  { domain, folder }: { domain: string; folder: string },
): Promise<void> {
  // The folder is complete only at the end of its restore.
  if (deps.domains.jobs.list(["restore"], domain).length > 0)
    throw new Error("a restore of the VM is in progress");
  const { state, list } = await examineList(folder);
  if (state === "damaged" || state === "missing") return found(pass, "damaged", `its ${LIST} is ${state}`);
  if (state === "spare") {
    await writeList(folder, list);
    found(pass, "mended", `its ${LIST} was written again from the spare`);
  }
  const own = filesOfReplaced(folder).map((path) => realpathSync(path));
  // Never write to a user's file or device, or to a file that the operator has changed or linked.
  const isOurs = ({ file, path }: FolderFile): boolean =>
    list.next === undefined &&
    existsSync(path) &&
    own.includes(realpathSync(path)) &&
    statSync(path).nlink === 1 &&
    list.vbds.some((image) => image.file === file && image.asWritten === stampOf(path));
  for (const file of [...imagesIn(folder, list), ...layersIn(folder, list)]) {
    if (isOurs(file)) await checkOwnImage(deps, pass, { domain, folder, list, file });
    else {
      const check = await checkFile(file, pass);
      for (const reason of damageTexts({ files: [check], problems: check.problems }))
        found(pass, "damaged", reason);
      pass.tally.readBytes += check.readBytes;
      pass.tally.unknownBytes += check.unknownBytes;
    }
  }
  if (pass.tally.unknownBytes > 0)
    addNote(pass.tally, "some blocks have no checksums, so damage there is not found");
}

/** Mends an image of a replaced state, and gives it the sums that it lacks. Updates `list`, also on disk. */
async function checkOwnImage(
  deps: AsideDeps,
  pass: Pass,
  {
    domain,
    folder,
    list,
    file: { file, path, disk, sums: stored },
  }: { domain: string; folder: string; list: BackupList; file: FolderFile },
): Promise<void> {
  const fileBytes = sizeOfPath(path);
  const sums = stored
    ? SumFile.open(stored.path, stored.seal)
    : SumFile.create(sumFilesOf(path)[0], { sizeBytes: fileBytes });
  const [image] = withFormats({ config: list.config ?? "" }, [
    { name: disk!, path, sizeBytes: sums.sizeBytes },
  ]);
  const before = structuredClone(list);
  try {
    await checkImage(deps, pass, { ...image!, domain, sums });
  } finally {
    const seal = await sums.seal().finally(() => sums.close());
    list.sums ??= { files: {}, checkedAt: list.takenAt! };
    list.sums.files[file] = { fileBytes, ...list.sums.files[file], seal };
    list.vbds.find((each) => each.file === file)!.asWritten = stampOf(path);
    if (!isDeepStrictEqual(list, before)) await writeList(folder, list);
  }
}

async function checkImage(deps: AsideDeps, pass: Pass, image: Image): Promise<void> {
  const { path, sums } = image;
  if (!existsSync(path)) return found(pass, "damaged", `${path} is missing`);
  if (hasLostEnd(image)) {
    // Without checksums, the lost blocks would silently become zeroes.
    if (sums.unknown.population > 0) return found(pass, "damaged", `${path} is truncated`);
    await writeTo(deps.domains.vbds.gate, image, async () => undefined);
    found(pass, "mended", `${path} was truncated`);
  }
  const slices = new SliceCheck(deps, pass, {
    ...image,
    isForeign: false,
    overwritten: () => [],
    mend: (work) => writeTo(deps.domains.vbds.gate, image, work),
    editSums: async (edit) => {
      edit(sums);
      return true;
    },
  });
  for (let start = 0; start < sums.blockCount; ) {
    const { count, readBytes } = await slices.check({
      start,
      count: Math.min(SLICE_BLOCKS_MAX, sums.blockCount - start),
    });
    start += count;
    await pass.onRead(readBytes);
  }
}

function imagesOf({ folder, domain }: Shelf): (CopyFile & { name: string })[] {
  return withFormats(domain, domain.vbds).map((vbd) => ({ ...vbd, path: imageIn(folder, vbd) }));
}

function found({ tally }: Pass, kind: Finding["kind"], reason: string): void {
  tally.findings.push(findingOf({ kind, reason }));
}

export function bytesIn(files: readonly { path: string }[]): number {
  return files.reduce((sum, { path }) => sum + (existsSync(path) ? occupiedBytes(path) : 0), 0);
}
