/**
 * systemd forces the end of a shutdown after 30 minutes. That is enough to shut VMs down. If the host moves them away
 * first, their disks may take longer, so `setup` raises the limits.
 */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import { MARK, withChecksum } from "../../system/marked-file.ts";
import type { HostEntry } from "./host-entries.ts";
import { DOMAINS_UNIT, UNIT_FOLDER } from "./systemd.ts";

const TARGETS = ["reboot", "poweroff", "halt", "kexec", "soft-reboot"].map((name) => `${name}.target`);
const TARGET_FOLDERS = ["/usr/lib/systemd/system", "/lib/systemd/system"];
/** This name sorts before an administrator's `override.conf`, so that file's settings win. */
const DROP_IN = "10-sojourn.conf";
/** The shutdown limit is longer, so that the daemon has time to exit cleanly after the VMs. */
const HOURS = { domains: 12, shutdown: 13 } as const;

/**
 * Returns the files that raise the limits. `root` is the folder with the host's files. A target that has no limit gets no
 * file, because systemd would then cancel the shutdown.
 */
export function limitEntries(root: string): HostEntry[] {
  return [
    ...dropIn(DOMAINS_UNIT, `[Service]\nTimeoutStopSec=${HOURS.domains}h\n`),
    ...TARGETS.filter((target) => hasLimit(target, root)).flatMap((target) =>
      dropIn(target, `[Unit]\nJobTimeoutSec=${HOURS.shutdown}h\n`),
    ),
  ];
}

/** The paths of all files that `limitEntries` may return, whatever the host is. */
export function limitFiles(): string[] {
  return [DOMAINS_UNIT, ...TARGETS].map((unit) => `${UNIT_FOLDER}/${unit}.d/${DROP_IN}`);
}

function dropIn(unit: string, settings: string): HostEntry[] {
  const folder = `${UNIT_FOLDER}/${unit}.d`;
  const what = "time to move the VMs away before a shutdown";
  const text = withChecksum(`# ${MARK} It is needed while DRAIN_OPTIONS moves domains.\n${settings}`);
  return [
    { kind: "folder", path: folder, mode: 0o755, what: "the folder of the next one" },
    { kind: "file", path: `${folder}/${DROP_IN}`, text, mode: 0o644, what },
  ];
}

function hasLimit(target: string, root: string): boolean {
  return TARGET_FOLDERS.some((folder) => {
    return quietly(() => /^JobTimeoutSec=/m.test(readFileSync(join(root, folder, target), "utf8"))) ?? false;
  });
}
