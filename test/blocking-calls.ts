/**
 * The rule that keeps new synchronous file calls out of the daemon (architecture.md rule 13). One such call to a disk
 * that hangs blocks its whole process. `tidy.test.ts` applies the rule.
 */

import { type SourceFile, withoutComments } from "./sources.ts";

/** Our own functions that open, examine or read a disk within the call. */
const OWN_CALLS = [
  "backingOf",
  "fileIdOf",
  "imageFormatOf",
  "isMissing",
  "isPresent",
  "lastingIdOf",
  "nodeOfPath",
  "occupiedBytes",
  "openFile",
  "readFully",
  "readHead",
  "readLayout",
  "readQcow2Header",
  "roomOf",
  "sizeOfPath",
  "spaceAt",
  "syncDirectoryOf",
  "usedPath",
  "writeFully",
];

/** Commands, and the processes that have no VM's disk to wait for. */
const OUTSIDE_DAEMON = /^node\/(?:archive|cli|package|page|switch|test-guest)\/|^node\/[\w-]+\.ts$/;

/**
 * The most synchronous calls that each folder may have; none if it is not listed. Lower a number when calls go. Raise
 * one only for a call that cannot reach an external disk, such as one in /proc, or that follows `awaitDisks`.
 */
export const BLOCKING_CALLS_MAX: Record<string, number> = {
  "node/api/http": 1,
  "node/config": 10,
  "node/control/cluster": 1,
  "node/control/maintain": 2,
  "node/control/networks": 24,
  "node/control/switch": 2,
  "node/data": 1,
  "node/data/attachment": 37,
  "node/data/backup": 1,
  "node/data/check": 15,
  "node/data/domains": 172,
  "node/data/layers": 5,
  "node/data/leases": 3,
  "node/data/migration": 2,
  "node/data/quiesce": 5,
  "node/data/recovery": 5,
  "node/data/replicas": 34,
  "node/data/replication": 3,
  "node/data/restore": 57,
  "node/data/services": 1,
  "node/data/transfer": 8,
  "node/data/trials": 2,
  "node/fencing": 30,
  "node/formats/backup": 20,
  "node/hypervisors": 25,
  "node/hypervisors/kernel": 51,
  "node/hypervisors/libvirt": 71,
  "node/hypervisors/qemu": 34,
  "node/hypervisors/qmp": 8,
  "node/hypervisors/xen": 60,
  "node/transport": 1,
  "node/transport/upnp": 1,
  "node/system": 46,
  "node/system/spawner": 6,
  "storage/blocks": 54,
  "storage/files": 75,
  "storage/logs": 1,
  "storage/metadata": 4,
  "storage/sums": 15,
};

/** Returns a sentence for each folder with more synchronous file calls than `allowed` gives it. */
export function newBlockingCalls(files: readonly SourceFile[], allowed: Record<string, number>): string[] {
  const inDaemon = files.filter(({ path }) => /^(?:node|storage)\//.test(path) && !OUTSIDE_DAEMON.test(path));
  return [...Map.groupBy(inDaemon, folderOf)].flatMap(([folder, own]) => {
    const [count, most] = [own.flatMap(blockingCallsIn).length, allowed[folder] ?? 0];
    return count > most ? [`${folder} has ${count} synchronous file calls, and may have ${most}`] : [];
  });
}

function folderOf({ path }: SourceFile): string {
  return path.split("/").slice(0, -1).slice(0, 3).join("/");
}

/** Finds uses as a callback too, as in `paths.filter(existsSync)`. */
function blockingCallsIn({ text }: SourceFile): string[] {
  const imports = /^import [^;]*;/gm;
  const imported = new Set(text.match(imports)?.join().match(/\w+/g));
  const words = withoutComments(text.replace(imports, "")).match(/\w+/g) ?? [];
  return words.filter(
    (word) =>
      /^(?!randomFill|generateKey|zstd)[a-z]\w*Sync$/.test(word) ||
      (imported.has(word) && OWN_CALLS.includes(word)),
  );
}
