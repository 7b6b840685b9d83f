/**
 * Makes sure that nothing is left of a test boot's guest if the daemon is killed. Guests' processes outlive the daemon,
 * so each test boot has a small shell beside it that ends the guest when the daemon is gone. If that shell dies too, as
 * in a loss of power, the next daemon finds the test boot by its marker, the folder `try-<guest>`. On Xen the shell
 * only ends the guest, and the next daemon always removes its devices.
 */

import { once } from "node:events";
import { existsSync } from "node:fs";
import { mkdir, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { isMissing } from "../../../storage/files/missing.ts";
import { DomainFolder, isAlive } from "../../hypervisors/domain-folder.ts";
import { removeLogs } from "../../hypervisors/xen/trial-guest.ts";
import { startChild } from "../../system/child-process.ts";
import { killQuietly } from "../../system/process-start.ts";
import { adminPath } from "../../system/run.ts";

const MARKER = /^try-([0-9a-f-]{36})$/;

/**
 * $1 is the guest's folder, $2 the marker, $3 the folder with a libvirt guest's files (libvirt itself ends such a
 * guest). The shell first moves $1 away, so that a guest that has not written its pid there yet fails to start. It
 * compares the start time before the kill, because a later process may reuse the pid.
 */
const CLEAN_UP = String.raw`
read -r _
mv "$1" "$2/guest"
pid=$(sed -n 's/.*"pid":\([0-9]*\).*/\1/p' "$2/guest/process.json")
born=$(sed -n 's/.*"startTime":"\([0-9]*\)".*/\1/p' "$2/guest/process.json")
[ -n "$born" ] && [ "$(sed 's/.*) //' "/proc/$pid/stat" | cut -d ' ' -f 20)" = "$born" ] && kill -KILL "$pid"
rm -rf "$3" "$2"`;

/**
 * A guest of Xen has no process. $1 is xl, $2 the guest's name; the shell does nothing if a line tells it that the test
 * boot has ended cleanly. The guest's devices in dom0 stay for the next daemon, which finds its name in the marker.
 */
const END_ON_XEN = 'read -r _ || exec "$1" destroy "$2"';
const XEN_NAME = "xen";

export type TrialPlaces = { runDir: string; imageFolder: string; xl: string };

/** Returns the folder for the files that libvirt has to open for the guest. */
export function filesFolderOf({ imageFolder }: TrialPlaces, guest: string): string {
  return join(imageFolder, `sojourn-trial-${guest}`);
}

/**
 * Call this before the guest with this id is started. `xenName` is its name in Xen, if it runs there. Returns the
 * function to call when it has ended.
 */
export async function watchOver(
  places: TrialPlaces,
  guest: string,
  xenName?: string,
): Promise<() => Promise<void>> {
  const { runDir } = places;
  const marker = join(runDir, `try-${guest}`);
  const { path } = new DomainFolder({ runDir, id: guest });
  const [script, ...words] =
    xenName === undefined
      ? [CLEAN_UP, path, marker, filesFolderOf(places, guest)]
      : [END_ON_XEN, places.xl, xenName];
  const shell = await startChild("sh", ["-c", script, "sojourn-try", ...words], {
    // In a session of its own, so that a signal for the daemon does not end it.
    detached: true,
    cwd: "/",
    env: { PATH: adminPath() },
    stdio: ["pipe", "ignore", "ignore"],
  });
  const exited = once(shell, "exit").catch(() => undefined);
  const end = async (): Promise<void> => {
    // An adapter removes the guest's folder last. If a Xen guest's folder is left, so are its devices.
    const isLeft = xenName !== undefined && existsSync(path);
    shell.stdin!.on("error", () => undefined).end(isLeft ? "" : "\n");
    await exited;
    if (!isLeft) await rm(marker, { recursive: true, force: true });
  };
  try {
    await mkdir(marker, { recursive: true });
    if (xenName !== undefined) await writeFile(join(marker, XEN_NAME), xenName);
  } catch (error) {
    await end();
    throw error;
  }
  return end;
}

/**
 * Ends and removes the test-boot guests of earlier daemons. `endOnXen` removes a guest of Xen with its devices, and
 * returns false if it could not: the next daemon then tries again.
 */
export async function removeRemains(
  places: TrialPlaces,
  endOnXen: (guest: string) => Promise<boolean>,
): Promise<void> {
  const { runDir } = places;
  // If the folder cannot be read, the next daemon cleans up.
  for (const name of await readdir(runDir).catch(() => [])) {
    const guest = MARKER.exec(name)?.[1];
    if (guest === undefined) continue;
    const xenFile = join(runDir, name, XEN_NAME);
    // An unreadable name may be that of a guest that still runs. Leave its files to the next daemon.
    const xenName = isMissing(xenFile) ? "" : await readFile(xenFile, "utf8").catch(() => undefined);
    if (xenName === undefined) continue;
    if (xenName !== "") {
      if (!(await endOnXen(guest))) continue;
      await removeLogs(xenName);
    }
    const folder = new DomainFolder({ runDir, id: guest });
    const file = await folder.process();
    if (file !== undefined && isAlive(file)) killQuietly(file.pid);
    await folder.remove();
    await rm(filesFolderOf(places, guest), { recursive: true, force: true });
    await rm(join(runDir, name), { recursive: true, force: true });
  }
}
