/** `sojourn doctor` for the data folder and its file system. */

import { existsSync } from "node:fs";
import { constants, type FileHandle, mkdtemp, open, readdir, rm, statfs } from "node:fs/promises";
import { dirname, join } from "node:path";
import { messageOf } from "../../../protocol/errors.ts";
import { isDiskFull } from "../../../storage/errors.ts";
import { FALLOC_PUNCH_HOLE, linuxCalls } from "../../../storage/files/linux.ts";
import { shortagesOf } from "../../../storage/files/space-left.ts";
import { LevelStore } from "../../../storage/metadata/level-store.ts";
import { MetadataError } from "../../../storage/metadata/metadata-errors.ts";
import { isRepairUnfinished } from "../../../storage/metadata/metadata-repair.ts";
import { tooLongForDomains } from "../../config/socket-path.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import { formatSize } from "../../system/sizes.ts";
import { describeShortage } from "../../system/space-words.ts";
import { MISSING_MOUNT_REMEDY, missingMountOf } from "../setup/data-mount.ts";
import type { Finding } from "./finding.ts";

const FREE_BYTES_MIN = 1 << 30;
const PAGE_BYTES = 4096;
const PROBE_BYTES = 1 << 20;
const FLUSHES = 20;
/**
 * If a flush to the disk takes longer than this, `doctor` reports it. A migration freezes the guest for the time of a
 * few flushes.
 */
const FLUSH_MS_MAX = 5;

/** Maps the error code of a database that does not open to its remedy. */
const REMEDIES: Readonly<Record<string, string>> = {
  DATA_FOLDER_CORRUPT:
    "`sojourn repair`, after which this host owns no VM until you adopt it; if you go back to a snapshot, repair that too, or a VM can run twice",
  DATA_FOLDER_VERSION: "install the version of Sojourn that wrote the folder",
};
const ACCESS_REMEDY = "run this as the folder's owner, and check that its file system is mounted for writing";

/** Reports a data folder that is not mounted. It looks like that of a new host, and `init` would make it one. */
export function examineMount(dataDir: string, root: string): Finding | undefined {
  const mount = missingMountOf(dataDir, root);
  if (mount === undefined) return undefined;
  const found = `${mount}, which holds ${dataDir}, is not mounted`;
  const costs = "the daemon cannot start on this host";
  return {
    what: "data folder",
    state: "missing",
    found,
    costs,
    remedy: MISSING_MOUNT_REMEDY,
    isNeeded: true,
  };
}

export async function examineStorage({
  dataDir,
  metadataFolder,
}: {
  dataDir: string;
  metadataFolder: string;
}): Promise<Finding[]> {
  const found = existsSync(dataDir);
  const folder = found ? dataDir : nearest(dataDir);
  const findings: Finding[] = [];
  const { bavail, bsize, type } = await statfs(folder);
  const freeBytes = bavail * bsize;
  const where = found ? dataDir : `${dataDir} is not there yet; ${folder}`;
  const free = `${where} has ${formatSize(freeBytes)} free (file system ${nameOf(type)})`;
  findings.push(
    freeBytes >= FREE_BYTES_MIN
      ? { what: "data folder", state: "ok", found: free, ...(found ? {} : { remedy: "sojourn init" }) }
      : {
          what: "data folder",
          state: "limited",
          found: free,
          costs: "VMs whose disks do not fit are refused",
          remedy: "make room, or put the folder on another disk with --data-dir",
        },
  );
  const tooLong = tooLongForDomains(dataDir);
  if (tooLong !== undefined) findings.push({ what: "its path", state: "missing", ...tooLong });
  findings.push(...(await examineSpace(metadataFolder, join(dataDir, "vbds"))));
  findings.push(...(await probe(folder)));
  findings.push(await examineMetadata(metadataFolder, folder));
  return findings;
}

/** Checks whether the disks have enough free space for the journal, and for virtual disks in the data folder. */
async function examineSpace(journal: string, folder: string): Promise<Finding[]> {
  const files = await readdir(folder, { recursive: true }).catch(() => []);
  const vbds = files.filter((name) => /\.(raw|qcow2)$/.test(name)).map((name) => join(folder, name));
  const found = await shortagesOf({ journal, vbds });
  return found.map((shortage) => ({ what: "space", state: "limited", ...describeShortage(shortage) }));
}

/** Writes a temporary file to test whether the file system has all features that virtual disks need. */
async function probe(folder: string): Promise<Finding[]> {
  let scratch: string;
  try {
    scratch = await mkdtemp(join(folder, ".sojourn-doctor-"));
  } catch (error) {
    const found = `${folder} cannot be written to (${(error as NodeJS.ErrnoException).code})`;
    const remedy = "run the daemon as the folder's owner, or name another with --data-dir";
    return [
      {
        what: "its files",
        state: "missing",
        found,
        costs: "the daemon cannot start on this host",
        remedy,
        isNeeded: true,
      },
    ];
  }
  try {
    const path = join(scratch, "probe");
    const file = await open(path, "w+", 0o600);
    try {
      return [await examineHoles(file), await examineFlush(file), await examineDirect(path)];
    } finally {
      await file.close();
    }
  } finally {
    await rm(scratch, { recursive: true, force: true });
  }
}

async function examineHoles(file: FileHandle): Promise<Finding> {
  const what = "holes";
  const calls = linuxCalls();
  if (calls === undefined) {
    return {
      what,
      state: "limited",
      found: "the native library koffi does not load here",
      costs: "discarded blocks keep their space, and sparse disks are read in full",
      remedy: "npm ci on this machine, so that koffi is installed for it",
    };
  }
  await file.truncate(PROBE_BYTES);
  await file.write(Buffer.alloc(2 * PAGE_BYTES, 1), 0, 2 * PAGE_BYTES, PROBE_BYTES / 2);
  const seesHole = calls.seekData(file.fd, 0) === PROBE_BYTES / 2;
  const punch = calls.fallocate(file.fd, {
    mode: FALLOC_PUNCH_HOLE,
    offset: PROBE_BYTES / 2,
    length: PAGE_BYTES,
  });
  if (seesHole && punch === 0) return { what, state: "ok", found: "seen, and punched by a guest's discard" };
  const lacking = [...(seesHole ? [] : ["seen"]), ...(punch === 0 ? [] : ["punched"])].join(" nor ");
  return {
    what,
    state: "limited",
    found: `holes of files are not ${lacking} on this file system`,
    costs: seesHole
      ? "a guest's discard gives no space back"
      : "a first migration reads the whole disk, not only its allocated blocks",
    remedy: "put the data folder on ext4, xfs or btrfs",
  };
}

async function examineFlush(file: FileHandle): Promise<Finding> {
  const what = "flushes";
  const page = Buffer.alloc(PAGE_BYTES, 2);
  const times: number[] = [];
  for (let flush = 0; flush < FLUSHES; flush++) {
    const begunMs = performance.now();
    await file.write(page, 0, PAGE_BYTES, flush * PAGE_BYTES);
    await file.datasync();
    times.push(performance.now() - begunMs);
  }
  const medianMs = times.sort((a, b) => a - b)[FLUSHES / 2]!;
  const found = `4 KiB are on the disk after ${medianMs.toFixed(1)} ms (median of ${FLUSHES})`;
  if (medianMs <= FLUSH_MS_MAX) return { what, state: "ok", found };
  const costs = "each migration to or from here waits for several such flushes while the guest is paused";
  const remedy = "use a less busy disk, or one with a write cache that survives a power cut";
  return { what, state: "limited", found, costs, remedy };
}

async function examineDirect(path: string): Promise<Finding> {
  const what = "O_DIRECT";
  try {
    await (await open(path, constants.O_RDONLY | constants.O_DIRECT)).close();
    return { what, state: "ok", found: "files can be opened without the page cache" };
  } catch (error) {
    return {
      what,
      state: "limited",
      found: `refused (${(error as NodeJS.ErrnoException).code})`,
      costs: "guests cannot use their disks without the host's page cache",
      remedy: "use a file system on a disk, not tmpfs or overlayfs",
    };
  }
}

async function examineMetadata(metadataFolder: string, folder: string): Promise<Finding> {
  const what = "LevelDB";
  const costs = "the daemon cannot start on this host";
  // Do not open the database then: a repair that is running needs its lock.
  if (await isRepairUnfinished(metadataFolder).catch(() => false)) {
    const [found, remedy] = [
      "a repair has not finished",
      "type `sojourn repair` again; if it keeps failing, restore the data folder from a backup, and repair that",
    ];
    return { what, state: "missing", found, costs, remedy, isNeeded: true };
  }
  const isThere = existsSync(metadataFolder);
  const scratch = isThere
    ? undefined
    : await mkdtemp(join(folder, ".sojourn-doctor-")).catch(() => undefined);
  try {
    const path = isThere ? metadataFolder : join(scratch ?? folder, "metadata");
    await (await LevelStore.open(path)).close();
    return { what, state: "ok", found: isThere ? `${metadataFolder} opens` : "opens a new one" };
  } catch (error) {
    if (error instanceof MetadataError && error.code === "METADATA_LOCKED") {
      return { what, state: "ok", found: `${metadataFolder} is in use by the daemon` };
    }
    const found = messageOf(error);
    if (isDiskFull(error)) {
      return {
        what,
        state: "limited",
        found,
        costs: "the daemon can start only by using its reserved space, if it has any",
      };
    }
    const remedy = REMEDIES[nodeErrorOf(error).code] ?? ACCESS_REMEDY;
    return {
      what,
      state: "missing",
      found,
      costs,
      remedy,
      isNeeded: true,
    };
  } finally {
    if (scratch !== undefined) await rm(scratch, { recursive: true, force: true });
  }
}

/** Returns the folder itself if it exists, or else the nearest folder above it that does. */
function nearest(folder: string): string {
  return existsSync(folder) ? folder : nearest(dirname(folder));
}

const FILE_SYSTEMS: ReadonlyMap<number, string> = new Map([
  [0xef53, "ext4"],
  [0x58465342, "xfs"],
  [0x9123683e, "btrfs"],
  [0x2fc12fc1, "zfs"],
  [0x01021994, "tmpfs"],
  [0x794c7630, "overlayfs"],
  [0x6969, "nfs"],
]);

function nameOf(type: number): string {
  return FILE_SYSTEMS.get(type) ?? `0x${type.toString(16)}`;
}
