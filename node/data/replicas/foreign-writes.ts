/** Finds out whether another program has written to a replica, which is then not its recovery point any more. */

import { nameOfState } from "../../../protocol/points/kept.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { mayHaveLostPower, ownCopy } from "../../../storage/metadata/own-copy.ts";
import type { HeldState } from "../../../storage/metadata/point-records.ts";
import type { VbdRecord } from "../../../storage/metadata/records.ts";
import { scan } from "../../../storage/sums/scan.ts";
import { NodeError } from "../../errors/errors.ts";
import { isUnwritten, seemsUnchanged, showsWrite, wasWritten } from "../domains/disks/vbd-identity.ts";
import { partsOf } from "../transfer/copy.ts";
import type { CopyStateDeps } from "./copy-state.ts";

/**
 * `isWritten` is false if only the file's inode differs, as after `chown`, `ln` or `cp -a`. A program that writes and
 * then sets the modification time back looks the same.
 */
export type ForeignWrite = { path: string; isWritten: boolean };

type Deps = Pick<CopyStateDeps, "metadata" | "self" | "domains">;

/** A file is read in parts of this many blocks, 1 GiB, so that a difference ends the reading early. */
const SCANNED_BLOCKS = 1 << 18;

/**
 * Returns the replica's file that has changed since this host closed it, if any. Nothing is known, and undefined is
 * returned, while a point arrives, and if the daemon was killed or the host rebooted during one.
 */
export async function foreignWriteOf(deps: Deps, domain: string): Promise<ForeignWrite | undefined> {
  const { metadata, self } = deps;
  const records = async (): Promise<string> =>
    JSON.stringify([await metadata.replicas.get(domain, self), await metadata.points.get(domain)]);
  for (;;) {
    const before = await records();
    const found = await changedFile(deps, domain);
    // The daemon changes these records before it writes to the files. If they have changed, the write may be its own.
    if (found === undefined || before === (await records())) return found;
  }
}

async function changedFile(deps: Deps, domain: string): Promise<ForeignWrite | undefined> {
  const { domains } = deps;
  const copy = await ownCopy(deps, domain);
  const isUnclosed = copy.point !== undefined && copy.state === "killed";
  if (isUnclosed || mayHaveLostPower(copy, domains.vbds.bootId)) return undefined;
  let found: ForeignWrite | undefined;
  for (const { vbd, closed } of copy.disks) {
    const { path } = vbd;
    if (!isPresent(path)) return { path, isWritten: true };
    const { foreign, isAlike } = await domains.vbds.gate.examine(vbd);
    if (foreign !== undefined && !isAlike) return { path, isWritten: true };
    if (closed.identity === undefined || (await seemsUnchanged(closed))) continue;
    // Leave damage to the sums, which name its blocks. A changed state would lose its sums, and be read unchecked.
    const sums = (await domains.vbds.sums.summary(domain)).find(({ name }) => name === vbd.name);
    if (sums?.unknownBlocks === 0 && (await isUnwritten(closed))) continue;
    if (await wasWritten(closed)) return { path, isWritten: true };
    found ??= { path, isWritten: false };
  }
  return found;
}

/**
 * Finds out what has become of the contents of a replica whose files have another identity. `doubtful`: a sampled block
 * or the size differs, but nothing shows a write. A file that shows one is read against its checksums, because `touch`
 * and `cp` look the same.
 */
export async function contentsOf(deps: Deps, domain: string): Promise<"same" | "doubtful" | "written"> {
  let contents: "same" | "doubtful" = "same";
  for (const { vbd, closed } of (await ownCopy(deps, domain)).disks) {
    if (closed.identity === undefined || !(await wasWritten(closed))) continue;
    if (!(await showsWrite(closed))) contents = "doubtful";
    else if (!(await matchesSums(deps, vbd))) return "written";
  }
  return contents;
}

/** Whether each block of the file has a checksum, and matches it. */
async function matchesSums({ domains }: Deps, { domain, name, path }: VbdRecord): Promise<boolean> {
  const sums = await domains.vbds.sums.read(domain, name);
  try {
    if (sums.unknown.population > 0) return false;
    for (const run of partsOf({ start: 0, count: sums.blockCount }, SCANNED_BLOCKS))
      if ((await scan(path, sums, { run })).damaged.population > 0) return false;
    return true;
  } finally {
    await sums.close();
  }
}

/**
 * Decides whether a state may be read. Throws POINT_CHANGED if another program has written to it, unless the operator
 * has named a state that exists nowhere else. Returns what the reader must be told, if anything.
 */
export function warningOf(
  state: HeldState,
  write: ForeignWrite | undefined,
  { isNamed, ...names }: { domain: string; host: string; isNamed: boolean },
): string | undefined {
  const point = nameOfState(state);
  const what = `point ${point} of ${names.domain} on ${names.host}`;
  if (!state.isChanged && !write?.isWritten)
    return (
      write &&
      `another program has changed the owner, mode or inode of ${write.path}; if it has written there too, ${what} has its changes`
    );
  const isUnique = state.ownEndUntilMs !== undefined;
  if (isUnique && isNamed)
    return `another program has written to the disks of ${what}, so they contain that program's changes`;
  const ordinary = write?.isWritten ? "repair" : "other";
  const way = isUnique ? "name" : ordinary;
  throw new NodeError("POINT_CHANGED", { ...names, point, way, ...(write && { path: write.path }) });
}
