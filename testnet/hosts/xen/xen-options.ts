/** The command line options of `npm run testnet -- xen`. */

import { Command, InvalidArgumentError, Option } from "commander";
import { integer, size } from "../../../node/cli/arguments.ts";
import { hopsOf, route } from "../../labs/tour/options.ts";
import { BREAKS } from "./breaks.ts";
import { SINGLE_GUESTS, SINGLE_HOSTS } from "./single-guests.ts";
import { VOLUME_STEPS, type VolumeOptions } from "./volumes.ts";
import { XL_GUESTS } from "./xl-guests.ts";

export type XenRunOptions = VolumeOptions & {
  dom0: (typeof DOM0S)[number];
  pvhDom0?: boolean;
  debian?: keyof typeof RELEASES;
  /** One domain travels for each type. */
  type: readonly GuestType[];
  disks: (typeof BACKENDS)[number];
  route: readonly string[];
  memory: number;
  diskSize: number;
  secondSize: number;
  pagesPerSecond: number;
  blocksPerSecond: number;
  filesPerSecond: number;
  fast?: boolean;
  volumes?: boolean;
  single?: keyof typeof SINGLE_GUESTS;
  reboot?: boolean;
  busy?: boolean;
  network?: boolean;
  off?: boolean;
  powerCut?: boolean;
  restart?: boolean;
  try?: boolean;
  hostReboot?: boolean;
  besideXl?: boolean;
  /** Names of cases from `BREAKS` to run. If there are none, the domain makes its normal journey. */
  break: readonly string[];
  keep?: boolean;
  json?: boolean;
};

export type GuestType = (typeof TYPES)[number];

/** The releases of Debian whose Xen can be tested, and their code names. */
export const RELEASES = { "12": "bookworm", "13": "trixie" } as const;
const DOM0S = ["minimal", "debian", "mixed"] as const;
/**
 * The types of Xen domains that can be tested. Debian's Xen is built without shadow paging and cannot migrate PV domains,
 * so `pv` and `pvshim` are PV domains until Sojourn takes them over as PVH domains.
 */
const TYPES = ["pvh", "hvm", "pv", "pvshim"] as const;
/** Which part of dom0 serves the domain's disks: the kernel (`phy`), or a QEMU process for the domain (`qdisk`). */
const BACKENDS = ["phy", "qdisk"] as const;
const ROUTE = ["A", "B", "C", "A"];
const FAST_ROUTE = ["A", "B", "A"];
/** About 4 MiB/s. Emulated hosts send memory at about 1 MiB/s. */
const BUSY_PAGES_PER_SECOND = 1000;

export function parseXenOptions(argv: readonly string[]): XenRunOptions {
  const command = new Command("xen")
    .description("takes a running VM with its memory and its disks through nested Xen hosts")
    .addOption(
      new Option(
        "--dom0 <system>",
        "minimal: without systemd, udev and LVM, and faster; debian: as it is installed; mixed: the first host is debian, the others minimal",
      )
        .choices(DOM0S)
        .default(DOM0S[0]),
    )
    .option("--pvh-dom0", "dom0 is a PVH domain, not a PV one")
    .addOption(
      new Option("--debian <release>", "of the hosts; by default this machine's").choices(
        Object.keys(RELEASES),
      ),
    )
    .addOption(
      new Option(
        "--type <types>",
        `of the VM: ${TYPES.join(", ")}; several with commas between, for a VM each. pv, pvshim: it was a PV guest, and has become a PVH guest, without or with a small Xen of its own`,
      )
        .argParser((text: string) => namesOf(text, TYPES))
        .default([TYPES[0]], TYPES[0]),
    )
    .addOption(
      new Option("--disks <backend>", "of Xen that serves them; qdisk: of a PVH guest")
        .choices(BACKENDS)
        .default(BACKENDS[0]),
    )
    .option("--route <hosts>", "where the VM goes, one name after the other", route, ROUTE)
    .option("--fast", `two hosts: ${FAST_ROUTE.join(",")}`)
    .option("--reboot", "the guest reboots after the first hop, and after what was broken")
    .addOption(
      new Option(
        "--busy",
        "the guest writes more memory than the link carries, and is slowed for its last migration",
      ).implies({ pagesPerSecond: BUSY_PAGES_PER_SECOND }),
    )
    .option(
      "--network",
      "the guest's card is on a network of the cluster, which extends the first host's LAN",
    )
    .option(
      "--break <steps>",
      `breaks a migration each: ${Object.keys(BREAKS).join(", ")}; several with commas between, or all; with --fast after the journey`,
      breaks,
      [],
    )
    .option("--off", "after the journey and what was broken, the VM is stopped, moved and started")
    .option("--power-cut", "after the journey the last host loses its power while the guest writes")
    .option("--try", "a throw-away guest boots from a replica on another host; with --fast after the journey")
    .option(
      "--restart",
      "the VM has automatic failover: its host loses power, then a watchdog resets the next one; with --fast after the journey",
    )
    .option(
      "--host-reboot",
      "after the journey systemd reboots the hosts, one after the other; with --dom0 debian or mixed",
    )
    .option("--beside-xl", "at the end `xl migrate` alone moves a VM of the same size, to compare the pauses")
    .option("--keep", "leave the hosts running at the end, until Ctrl-C")
    .option("--json", "one JSON object per hop, then the summary");
  withGuestOptions(withVolumeOptions(command)).parse(argv, { from: "user" });
  const typed = command.opts<XenRunOptions>();
  const options = typed.single ? { ...typed, ...SINGLE_HOSTS, ...SINGLE_GUESTS[typed.single] } : typed;
  const conflict = conflictIn(options);
  if (conflict !== undefined) command.error(`error: ${conflict}`);
  const isShort =
    options.fast || options.volumes || options.break.length > 0 || options.restart || options.try;
  const chosen = isShort ? { ...options, route: FAST_ROUTE } : options;
  hopsOf(chosen);
  return chosen;
}

function withVolumeOptions(command: Command): Command {
  const [guests, steps] = [Object.keys(XL_GUESTS), Object.keys(VOLUME_STEPS)];
  const options = [
    new Option(
      "--volumes",
      "instead of the journey: running guests of xl are taken over, and move between volume groups",
    ),
    new Option("--guests <names>", `for --volumes, with commas between: ${guests.join(", ")}`)
      .argParser((text: string) => namesOf(text, guests))
      .default(["linux", "shop"], "linux,shop"),
    new Option("--only <steps>", `of --volumes, with commas between: ${steps.join(", ")}`).argParser(
      (text: string) => namesOf(text, steps),
    ),
    new Option("--vlan <id>", "--volumes on Debian 13, with the guests' cards in this VLAN")
      .argParser(integer({ min: 2, max: 4094 }))
      .implies({ debian: "13" }),
    new Option("--maintain", "--volumes on Debian hosts, which `sojourn maintain` also reboots").implies({
      dom0: "debian",
    }),
    new Option("--single <guest>", "--volumes on Debian 13 and in a VLAN, with one guest and its own steps")
      .choices(Object.keys(SINGLE_GUESTS))
      .conflicts(["guests", "only", "vlan", "maintain", "debian", "busy"]),
  ];
  const ofJourneys = ["fast", "type", "memory", "disks", "break", "restart", "try", "network"];
  for (const option of options) command.addOption(option.implies({ volumes: true }).conflicts(ofJourneys));
  return command;
}

function withGuestOptions(command: Command): Command {
  const rate = integer({ min: 0, max: 1_000_000 });
  return command
    .option("--memory <size>", "of the guest; at least 112MiB", size, 144 << 20)
    .option("--disk-size <size>", "of the disk with the file system", size, 64 << 20)
    .option("--second-size <size>", "of the disk without one", size, 16 << 20)
    .option("--pages-per-second <n>", "that the guest rewrites", rate, 200)
    .option("--blocks-per-second <n>", "that it reads and writes", rate, 10)
    .option("--files-per-second <n>", "that it reads and writes", rate, 2);
}

/** Whether the domain travels along its route before anything is broken. */
export function isJourney(options: XenRunOptions): boolean {
  if (options.volumes) return false;
  return options.fast === true || (options.break.length === 0 && !options.restart && !options.try);
}

/** Says which options exclude each other. Undefined if none do. */
function conflictIn({ dom0, type, hostReboot, powerCut, ...options }: XenRunOptions): string | undefined {
  const isBroken = options.break.length > 0 || powerCut || options.restart || options.try;
  if (dom0 === "minimal" && hostReboot) return "--host-reboot needs --dom0 debian or mixed: it uses systemd";
  if (dom0 !== "debian" && options.maintain) return "--maintain needs --dom0 debian: it uses systemd";
  if (options.vlan && options.maintain) return "--vlan excludes --maintain: a reboot undoes the VLAN";
  if (dom0 !== "minimal" && isBroken)
    return "--break, --power-cut, --try and --restart need --dom0 minimal: systemd starts a daemon by itself";
  if ((options.busy || options.network) && isBroken)
    return "--busy and --network cannot be combined with --break, --power-cut, --try or --restart";
  return type.length > 1 && (isBroken || options.off)
    ? "--break, --off, --power-cut, --try and --restart take one domain"
    : undefined;
}

function breaks(text: string): readonly string[] {
  return text === "all" ? Object.keys(BREAKS) : namesOf(text, Object.keys(BREAKS));
}

function namesOf<N extends string>(text: string, known: readonly N[]): readonly N[] {
  return text.split(",").map((name) => {
    const found = known.find((candidate) => candidate === name);
    if (found === undefined) throw new InvalidArgumentError(`There is no ${name}.`);
    return found;
  });
}
