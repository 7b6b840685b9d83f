/**
 * `sojourn doctor` for Xen's dom0, the system that controls the host. Checks that dom0 neither loses memory to guests
 * nor activates the volume groups on their disks.
 */

import { existsSync } from "node:fs";
import { readdir, readFile } from "node:fs/promises";
import { join } from "node:path";
import { MappedDevice } from "../../hypervisors/kernel/mapped-device.ts";
import { MARKED_LOOPS_FOLDER, NBD_IDENTIFIER_WORD } from "../../hypervisors/kernel/udev-rules.ts";
import { formatSize } from "../../system/sizes.ts";
import type { UnitOptions } from "../setup/systemd.ts";
import type { Finding, Run } from "./finding.ts";
import { examineSetup } from "./service.ts";

/** Dependencies of the checks. `root`: the folder below which they look for the host's system files. */
type Deps = { run: Run; root: string };

const FIXED_MEMORY =
  "dom0_mem=2G,max:2G on Xen's command line (GRUB_CMDLINE_XEN_DEFAULT in /etc/default/grub, then `update-grub` and a reboot)";

export async function examineDom0(
  { xl, ...unit }: UnitOptions & { xl: string },
  deps: Deps,
): Promise<Finding[]> {
  const capabilities = await readFile(`${deps.root}proc/xen/capabilities`, "latin1").catch(() => "");
  if (!capabilities.includes("control_d")) return [];
  return [
    await examineDom0Memory(xl, deps),
    await examineLvmFilter(deps),
    await examineSetup(unit, deps.root),
  ];
}

/**
 * Checks whether xl takes memory from dom0 when a VM starts. It does if xl's `autoballoon` is on, or if it is `auto` or
 * missing and Xen gave dom0 no fixed size.
 */
export async function examineDom0Memory(xl: string, { run, root }: Deps): Promise<Finding> {
  const what = "dom0's memory";
  const commandLine = /^xen_commandline\s*:(.*)$/m.exec((await run(xl, ["info"])) ?? "")?.[1] ?? "";
  const settings = await readFile(`${root}etc/xen/xl.conf`, "utf8").catch(() => "");
  const said = /^\s*autoballoon\s*=\s*["']?(\w+)/m.exec(settings)?.[1] ?? "auto";
  const isFixed = /(?:^|\s)dom0_mem=\S/.test(commandLine);
  const mayShrink = ["on", "1"].includes(said) || (said === "auto" && !isFixed);
  const found = `${isFixed ? "fixed by dom0_mem" : "all that Xen has"}, autoballoon is "${said}"`;
  if (isFixed && !mayShrink) return (await smallDom0(what, root)) ?? { what, state: "ok", found };
  const costs = mayShrink
    ? "while a VM arrives, xl shrinks dom0, where the daemon runs, and no other VM can start or arrive"
    : "no memory is left for VMs";
  const remedy = `set autoballoon="off" in /etc/xen/xl.conf, and ${FIXED_MEMORY}`;
  return { what, state: "limited", found, costs, remedy };
}

/** Linux reports at least this much memory in a 2 GiB dom0. The kernel keeps some for itself. */
const DOM0_BYTES_MIN = 1.7 * 2 ** 30;

async function smallDom0(what: string, root: string): Promise<Finding | undefined> {
  const memoryInfo = await readFile(`${root}proc/meminfo`, "latin1").catch(() => "");
  const bytes = 1024 * Number(/^MemTotal:\s*(\d+)/m.exec(memoryInfo)?.[1] ?? Infinity);
  if (bytes >= DOM0_BYTES_MIN) return undefined;
  return {
    what,
    state: "limited",
    found: `only ${formatSize(bytes)}`,
    costs: "dom0 can run out of memory during a migration, while the daemon serves a guest's disks",
    remedy: `set ${FIXED_MEMORY}`,
  };
}

/**
 * Examples of the devices through which dom0 sees guests' disks: a mapped device, an NBD device, and a loop device
 * for a disk in a file. Each has all the names that LVM knows it by.
 */
const GUEST_DEVICES = [
  { shown: "/dev/mapper/sojourn-*", names: ["/dev/mapper/sojourn-x", "/dev/dm-0"] },
  { shown: "/dev/nbd*", names: ["/dev/nbd0"] },
  { shown: "/dev/loop*", names: ["/dev/loop0"] },
];
const FILTER = '"r|^/dev/mapper/sojourn-|", "r|^/dev/nbd|", "r|^/dev/loop|"';

/**
 * Checks whether LVM leaves guests' disks alone in dom0. `sojourn setup` only keeps udev from activating the volume
 * groups on these disks. LVM's own commands still read every device that the filter accepts. If guests' disks are here, LVM
 * itself says which of them it sees. Otherwise its settings say which it would see.
 */
export async function examineLvmFilter({
  run,
  root = "/",
}: Pick<Deps, "run"> & Partial<Deps>): Promise<Finding> {
  const what = "LVM's filter";
  const said = await filterSettings(run);
  if (said === undefined) return { what, state: "ok", found: "no LVM here" };
  const seen = (await devicesSeenNow({ run, root })) ?? devicesSeenLater(said, root);
  if (seen.length === 0) return { what, state: "ok", found: "leaves guests' disks alone" };
  return {
    what,
    state: "limited",
    found: `lets LVM look into guests' disks (${seen.join(", ")})`,
    costs:
      "`vgchange -ay` or a boot of dom0 can activate a guest's volume groups, and write to its disks while it runs",
    remedy: `global_filter = [ ${FILTER} ] in the section devices of /etc/lvm/lvm.conf, without the loop devices where dom0 itself has LVM on them. Leave out "a|.*|": it accepts a device by any of its names`,
  };
}

/** True if LVM's settings let it look into a device with these names. */
export async function lvmSees(names: string[], run: Run): Promise<boolean> {
  const said = await filterSettings(run);
  return said !== undefined && devicesSeenLater(said, "/", [{ shown: "", names }]).length > 0;
}

function filterSettings(run: Run): Promise<string | undefined> {
  const names = ["devices/global_filter", "devices/filter", "devices/use_devicesfile", "devices/devicesfile"];
  return run("lvmconfig", ["--type", "full", ...names]);
}

/**
 * Asks LVM which of the guests' disks that are attached here it sees. Returns undefined if there are none, or LVM does not
 * answer.
 */
async function devicesSeenNow({ run, root }: Deps): Promise<string[] | undefined> {
  const numbers = await guestDeviceNumbers(root);
  if (numbers.size === 0) return undefined;
  // LVM lists devices that have no LVM label only if the output includes a volume group column.
  const columns = ["--noheadings", "--separator", " ", "-o", "pv_major,pv_minor,pv_name,vg_name"];
  const said = await run("pvs", ["--all", ...columns]);
  return said?.split("\n").flatMap((line) => {
    const [major, minor, name = ""] = line.trim().split(" ");
    return numbers.has(`${major}:${minor}`) ? [name] : [];
  });
}

/** Returns the numbers, such as `253:4`, of the devices through which this host serves guests' disks. */
async function guestDeviceNumbers(root: string): Promise<Set<string>> {
  const textOf = (path: string): Promise<string> => readFile(join(root, path), "utf8").catch(() => "");
  const numbers = new Set<string>();
  for (const name of await readdir(join(root, "sys/block")).catch(() => [])) {
    const isGuests =
      (await textOf(`sys/block/${name}/backend`)).startsWith(`${NBD_IDENTIFIER_WORD} `) ||
      MappedDevice.isOfVbd((await textOf(`sys/block/${name}/dm/name`)).trim()) ||
      existsSync(join(root, MARKED_LOOPS_FOLDER, name));
    if (isGuests) numbers.add((await textOf(`sys/block/${name}/dev`)).trim());
  }
  return numbers;
}

/** Finds out from LVM's configuration which guests' disks it would see. */
function devicesSeenLater(configuration: string, root: string, devices = GUEST_DEVICES): string[] {
  const devicesFile = /^devicesfile="(.*)"$/m.exec(configuration)?.[1] ?? "";
  // Without this file, LVM looks at all devices, whatever `use_devicesfile` says.
  const hasDevicesFile = devicesFile !== "" && existsSync(join(root, "etc/lvm/devices", devicesFile));
  if (/^use_devicesfile=1$/m.test(configuration) && hasDevicesFile) return [];
  const filters = ["global_filter", "filter"].map((name) => patternsOf(configuration, name));
  return devices
    .filter(({ names }) => filters.every((patterns) => isAccepted(names, patterns)))
    .map(({ shown }) => shown);
}

/**
 * Reads a list of patterns from LVM's configuration, such as `name=["a|.*|","r/x/"]`. The character after the
 * first letter is the delimiter.
 */
function patternsOf(text: string, name: string): string[] {
  const list = new RegExp(`^${name}=(.*)$`, "m").exec(text)?.[1] ?? "";
  return [...list.matchAll(/"((?:[^"\\]|\\.)*)"/g)].map(([, pattern = ""]) =>
    pattern.replace(/\\(.)/g, "$1"),
  );
}

/**
 * Whether LVM's filter accepts a device with these names. For each name, the first pattern that matches decides. One
 * accepted name is enough. If no pattern matches any name, the device is accepted, too.
 */
function isAccepted(names: readonly string[], patterns: readonly string[]): boolean {
  const first = names.map((name) => patterns.find((pattern) => new RegExp(pattern.slice(2, -1)).test(name)));
  return first.some((pattern) => pattern?.startsWith("a")) || first.every((pattern) => pattern === undefined);
}
