/** Decides when the data process leaves the start of programs to the spawner process (system/spawner/spawner.ts). */

import { messageOf } from "../../protocol/errors.ts";
import { deviceNumberOf } from "../../storage/files/device-number.ts";
import { onExternalFileSystem } from "../../storage/files/disk-threads.ts";
import { setSpawner, spawner } from "../system/child-process.ts";
import type { Log } from "../system/log.ts";
import { launchSpawner, needsSpawner } from "../system/spawner/spawner-client.ts";

/** Starts the spawner with the first disk on a file server, or with the next one if that fails. Other hosts save its memory. */
export function useSpawnerWhenNeeded(log: Log): void {
  const onLost = (): void => {
    // This process would miss the exits of its children. The next one finds the guests again, as after any crash.
    log.error("the spawner process has ended, so the data process restarts");
    process.exit(1);
  };
  const onFailure = (error: unknown): undefined => {
    setSpawner(undefined);
    log.warn("the spawner process did not start, so a file server that hangs can hold up other VMs", {
      reason: messageOf(error),
    });
  };
  onExternalFileSystem((device) => {
    const { major, minor } = deviceNumberOf(device);
    if (spawner === undefined && needsSpawner(`${major}:${minor}`))
      setSpawner(launchSpawner(onLost).catch(onFailure));
  });
}
