/** Decides which files `sojourn setup` installs on a host, and which files of earlier runs it removes. */

import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { isPackaged, PACKAGED_DATA_FOLDER } from "../../config/package-places.ts";
import { namingUnit } from "../../config/service-folder.ts";
import { NodeError } from "../../errors/errors.ts";
import { blockScriptEntry } from "../../hypervisors/xen/block-script.ts";
import { vifScriptEntry } from "../../hypervisors/xen/vif-script.ts";
import { hasOwnChecksum } from "../../system/marked-file.ts";
import { type HostEntry, type PlannedStep, stepsToSetUp, stepsToUndo } from "./host-entries.ts";
import { libvirtEntries } from "./libvirt.ts";
import { readServiceSettings } from "./service-settings.ts";
import { limitEntries } from "./shutdown-limits.ts";
import { UNIT_FOLDER, type UnitOptions, unitEntries } from "./systemd.ts";
import { xenEntries } from "./xen.ts";

/** Whether the host has Xen's tools. */
export function hasXen(root: string): boolean {
  return existsSync(join(root, "/etc/xen/xl.conf"));
}

/**
 * Plans the setup of a host. `forXen`: also install what only Xen needs. On a host with the Debian package, most files are
 * the package's, so this plans only the rest. Throws SETUP_FOREIGN.
 */
export async function planSetup(
  unit: UnitOptions,
  { root, forXen }: { root: string; forXen: boolean },
): Promise<PlannedStep[]> {
  const { moves } = await readServiceSettings(root);
  const limits = limitEntries(root);
  const hasPackage = isPackaged(root);
  refuseOverridden(unit, root);
  const own = hasPackage ? entriesBesidePackage(unit, root) : forXen ? xenEntries(unit) : unitEntries(unit);
  const entries = [...own, ...(moves ? limits : [])];
  const installed = new Set(entries.map(({ path }) => path));
  const former = [...(moves ? [] : limits), ...(hasPackage ? hiding(unit) : [])];
  const needless = former.filter(({ path }) => !installed.has(path));
  return stepsToSetUp(entries, root, needless);
}

/** Throws USAGE if an administrator's file, which `setup` leaves alone, gives the daemon another data folder. */
function refuseOverridden({ dataDir }: UnitOptions, root: string): void {
  const named = namingUnit(root);
  if (named === undefined || named.dataDir === dataDir) return;
  const { path } = named;
  const stays =
    named.isDropIn || (isPackaged(root) && !hasOwnChecksum(readFileSync(join(root, path), "utf8")));
  if (!stays) return;
  const reason = `${path} starts the daemon with the data folder ${named.dataDir}: name ${dataDir} there first`;
  throw new NodeError("USAGE", { reason });
}

/**
 * Returns the entries that the Debian package does not contain. One is xl's script: if the package had it, dpkg would ask
 * the user about the copy that the daemon or `setup` wrote. If the data folder is not the package's, units in /etc are
 * needed, too, but no links: the package has enabled units of these names. A unit that an administrator has edited is left
 * alone.
 */
function entriesBesidePackage(unit: UnitOptions, root: string): HostEntry[] {
  const script: HostEntry = { kind: "file", ...blockScriptEntry(), what: "xl's script for Sojourn's disks" };
  if (unit.dataDir === PACKAGED_DATA_FOLDER) return [script];
  return [
    script,
    ...unitEntries(unit).filter((entry) => entry.kind !== "link" && !isChangedUnit(entry, root)),
  ];
}

/** Whether an administrator wrote this unit in /etc, or has changed it since `setup` wrote it. */
export function isChangedUnit({ kind, path }: HostEntry, root: string): boolean {
  const file = join(root, path);
  if (kind !== "file" || !path.startsWith(UNIT_FOLDER) || !existsSync(file)) return false;
  return !hasOwnChecksum(readFileSync(file, "utf8"));
}

/** Plans the removal of everything that `planSetup` may have installed. */
export function planRemoval(unit: UnitOptions, root: string): PlannedStep[] {
  const ofDaemon: HostEntry = { kind: "file", ...vifScriptEntry(), what: "xl's script for network cards" };
  return stepsToUndo(
    [...libvirtEntries(unit.dataDir, root), ...xenEntries(unit), ofDaemon, ...limitEntries(root)],
    root,
  );
}

/** The files in /etc that systemd, udev and kmod would use instead of the package's. */
function hiding(unit: UnitOptions): HostEntry[] {
  const isHiding = ({ kind, path }: HostEntry): boolean => kind === "file" && /^\/etc\/(?!xen\/)/.test(path);
  return xenEntries(unit).filter(isHiding);
}
