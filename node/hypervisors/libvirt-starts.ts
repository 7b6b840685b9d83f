/**
 * Keeps `virsh start` and libvirt's autostart from starting a VM with automatic failover, because they have no lease.
 * libvirt's hook allows a start only if a running data process has announced it in a file.
 */

import { rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { startTimeOf } from "../system/process-start.ts";
import { marksFolder } from "./marks.ts";

/** Lets libvirt start the VM while `start` runs. */
export async function withPermit(dataDir: string, uuid: string, start: () => Promise<void>): Promise<void> {
  const path = join(marksFolder(dataDir), `starts-${uuid}`);
  await writeFile(path, `${process.pid} ${startTimeOf(process.pid)}\n`);
  try {
    await start();
  } finally {
    await rm(path, { force: true });
  }
}

/**
 * Returns the shell lines with which libvirt's hook refuses to start a VM with automatic failover. They expect the VM's
 * XML in `$xml` and its name in `$1`. They allow an incoming migration (`$arrives` is set), because its guest arrives
 * suspended.
 */
export function guardedLines(dataDir: string): string {
  return `# A domain that restarts by itself needs a lease, so only Sojourn starts it.
leases='${marksFolder(dataDir).replaceAll("'", "'\\''")}'
uuid=\${xml#*<uuid>}
uuid=\${uuid%%</uuid>*}
if [ -z "$arrives" ] && grep -qsF "\\"$uuid\\"" "$leases"/*; then
  pid=none
  [ -e "$leases/starts-$uuid" ] && read -r pid start <"$leases/starts-$uuid"
  stat=$(cat "/proc/$pid/stat" 2>/dev/null)
  set -- "$1" \${stat##*) }
  if [ -z "$stat" ] || [ "\${21}" != "$start" ]; then
    echo "$1 restarts by itself, and may run on another host now: \\\`sojourn start $1\\\` starts it where that is safe" >&2
    exit 1
  fi
fi
`;
}
