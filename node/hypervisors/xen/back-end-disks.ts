/** Looks at the devices from which this host's kernel serves a guest of xl. */

import { statSync } from "node:fs";
import { setTimeout as pause } from "node:timers/promises";
import { deviceNumberOf, listSysfs, readSysfs } from "../../../storage/files/device-number.ts";
import { nodeOfPath } from "../../../storage/files/file-identity.ts";
import { processFailed } from "../errors.ts";
import { command } from "../kernel/commands.ts";

const IDLE_POLL_MS = 5;
const IDLE_TIMEOUT_MS = 30_000;

export class BackEndDisks {
  /** Each device's number, such as `253:4`, and its folder in sysfs. */
  readonly #devices: readonly { number: string; folder: string }[];

  constructor(domid: number, sysfs = "/sys") {
    const backEnds = `${sysfs}/bus/xen-backend/devices`;
    this.#devices = listSysfs(backEnds)
      .filter((name) => name.startsWith(`vbd-${domid}-`))
      .map((name) => {
        const parts = readSysfs(`${backEnds}/${name}/physical_device`)?.split(":") ?? [];
        const number = parts.map((part) => Number.parseInt(part, 16)).join(":");
        return { number, folder: `${sysfs}/dev/block/${number}` };
      });
  }

  /** True if the guest uses this device, or a loop device on this file. False if the file was replaced since. */
  has(path: string): boolean {
    const found = statSync(path);
    const { major, minor } = deviceNumberOf(found.rdev);
    return this.#devices.some(({ number, folder }) =>
      found.isBlockDevice()
        ? number === `${major}:${minor}`
        : nodeOfPath(readSysfs(`${folder}/loop/backing_file`) ?? "") === nodeOfPath(path),
    );
  }

  /** Resolves when this process reads from `paths` all that the suspended guest has written. */
  async settle(paths: readonly string[]): Promise<void> {
    const deadline = performance.now() + IDLE_TIMEOUT_MS;
    // Check twice: the back end may take a request from its ring between two checks.
    for (let idle = 0; idle < 2; await pause(IDLE_POLL_MS)) {
      const isBusy = this.#devices.some(({ folder }) => /[1-9]/.test(readSysfs(`${folder}/inflight`) ?? ""));
      if (isBusy && performance.now() > deadline) throw processFailed("its disks do not finish its requests");
      idle = isBusy ? 0 : idle + 1;
    }
    // The guest's writes have bypassed a device's page cache, and our reads go through it.
    const devices = paths.filter((path) => statSync(path).isBlockDevice());
    if (devices.length > 0) await command("blockdev", "--flushbufs", ...devices);
  }
}
