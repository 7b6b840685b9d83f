/**
 * `sojourn doctor` for the service. Checks the files that `sojourn setup` or the Debian package installs, and the
 * administrator's settings for shutdown and boot.
 */

import { existsSync } from "node:fs";
import { basename, join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { isPackaged } from "../../config/package-places.ts";
import { serviceDataFolder } from "../../config/service-folder.ts";
import type { UnitOptions } from "../setup/systemd.ts";
import type { Finding } from "./finding.ts";

const DOMAINS_END = "a shutdown of this host ends its VMs instead of moving them";
const COSTS = {
  DRAIN_OPTIONS: DOMAINS_END,
  UNDRAIN_OPTIONS: "a boot of this host may start other VMs than you want, or none",
} as const;

/** Checks the systemd units of a host without Xen (with Xen, `examineDom0` does). `root`: the host's root folder. */
export async function examineService(unit: UnitOptions, root: string): Promise<Finding[]> {
  const { DAEMON_UNIT, UNIT_FOLDER } = await import("../setup/systemd.ts");
  const isSetUp = isPackaged(root) || existsSync(join(root, UNIT_FOLDER, DAEMON_UNIT));
  return isSetUp ? [await examineSetup(unit, root, { forXen: false })] : [];
}

export async function examineSetup(
  unit: UnitOptions,
  root: string,
  { forXen = true }: { forXen?: boolean } = {},
): Promise<Finding> {
  const { outdatedEntries } = await import("../setup/outdated.ts");
  const what = "setup";
  if (isPackaged(root)) return examinePackaged(unit, root);
  const { missing, old } = outdatedEntries(unit, root, { forXen });
  const remedy = forXen ? "`sojourn setup --xen --yes`" : "`sojourn setup --service --yes`";
  if (old.length > 0) {
    const found = `${old.join(", ")}: from an earlier version of Sojourn`;
    const costs = "later fixes are missing, such as the orderly shutdown of VMs with the host";
    return { what, state: "limited", found, costs, remedy };
  }
  const all = forXen ? "units, block script and rules" : "the units";
  if (missing.length === 0) return { what, state: "ok", found: `${all} are in place` };
  const costs = `VMs do not stop and start with this host${forXen ? ", and dom0 looks into their disks" : ""}`;
  return { what, state: "limited", found: `there is no ${missing.join(", ")}`, costs, remedy };
}

/** Checks whether files in /etc take the place of the package's units. */
async function examinePackaged(unit: UnitOptions, root: string): Promise<Finding> {
  const { isChangedUnit } = await import("../setup/plan.ts");
  const { unitEntries } = await import("../setup/systemd.ts");
  const what = "setup";
  const dataDir = serviceDataFolder(root) ?? unit.dataDir;
  const own = unitEntries({ ...unit, dataDir }).filter((entry) => isChangedUnit(entry, root));
  if (own.length === 0) return { what, state: "ok", found: "done by the Debian package" };
  const paths = own.map(({ path }) => path).join(", ");
  const edits = own.map(({ path }) => toType`systemctl edit ${basename(path)}`).join(" and ");
  return {
    what,
    state: "limited",
    found: `${paths}: changed here, and used instead of the Debian package's`,
    costs: "package updates do not change these files",
    remedy: `put your changes into ${edits}, delete the changed file, and type ${toType`sojourn setup --service --yes --data-dir ${dataDir}`}`,
  };
}

/** Checks the lines of `/etc/default/sojourn`, and whether systemd gives the VMs enough time to move. */
export async function examineSettings(root: string): Promise<Finding[]> {
  const { readServiceSettings } = await import("../setup/service-settings.ts");
  const { SETTINGS_FILE } = await import("../setup/systemd.ts");
  const what = "shutdown";
  const { moves, slips } = await readServiceSettings(root);
  const findings = slips.map(({ line, text, setting, reason, remedy }): Finding => {
    const found = `${SETTINGS_FILE}, line ${line}: ${text}: ${reason}`;
    const costs = setting === undefined ? "this line has no effect" : COSTS[setting];
    return { what, state: "limited", found, costs, remedy };
  });
  if (!moves) return findings;
  const { limitEntries } = await import("../setup/shutdown-limits.ts");
  const missing = limitEntries(root).filter(({ path }) => !existsSync(join(root, path)));
  if (missing.length === 0) return [...findings, { what, state: "ok", found: "moves the VMs away first" }];
  const found = "moves the VMs away first, and systemd forces the shutdown after 30 minutes";
  const costs = "VMs that are still migrating then are powered off";
  const remedy = "`sojourn setup --service --yes` gives them more time";
  return [...findings, { what, state: "limited", found, costs, remedy }];
}
