/**
 * The release gate's table: all that a release must pass. Keep a step within about 15 minutes, so that a round can stop
 * often. Only nested Xen hosts take longer, because they cannot be kept from one step to the next.
 */

import { tmpdir } from "node:os";
import { join } from "node:path";
import { DEBIAN, DEBIAN_12, programs, ROOT, SLOW_LINKS } from "./gate/needs.ts";
import type { Need, Step, Table } from "./gate/step.ts";
import { LABS, type Lab, type LabName, LIBVIRT, LINUX_GUEST, XEN } from "./labs.ts";

export type GateStep = Step & { lab?: LabName };

/** `command` of a lab's step has only the lab's arguments. */
type Row = readonly [name: string, minutes: number, command: string, shows: string];
type More = Partial<Pick<Step, "needs" | "seeds" | "setup" | "hosts" | "isNested">>;

const LIMIT_FACTOR = { plain: 3, nested: 5 };
/** A first run also downloads and builds what it uses. On slow cores, one move between nested hosts takes 11 minutes. */
const LIMIT_MINUTES_MIN = { plain: 20, nested: 90 };

const VITEST = "SOJOURN_NO_SKIPS=1 vitest run";
const WITH_ALL: More = { needs: [ROOT, DEBIAN_12], setup: "npm run unpack -- all" };
const WITH_QEMU: More = { needs: LINUX_GUEST, setup: "npm run unpack" };
const WITH_LIBVIRT: More = { needs: LIBVIRT, setup: "npm run unpack -- libvirt" };
const WITH_XEN: More = { needs: XEN, setup: "npm run unpack -- xen", isNested: true };
/** Without root, a week fills no disk. */
const WITH_FULL_DISKS: More = { needs: [ROOT] };
const QUIET_XEN_GUEST =
  "--memory 120MiB --disk-size 32MiB --second-size 4MiB --pages-per-second 10 --blocks-per-second 1 --files-per-second 0";

function step([name, minutes, command, shows]: Row, { needs = [], ...more }: More = {}): GateStep {
  const kind = more.isNested ? "nested" : "plain";
  const limitMinutes = Math.max(LIMIT_MINUTES_MIN[kind], minutes * LIMIT_FACTOR[kind]);
  return { name, shows, command, needs, minutes, limitMinutes, ...more };
}

/** Returns steps of one lab. Their names begin with the lab's. `variables` are set for each. */
function lab(
  name: LabName,
  rows: readonly Row[],
  { variables, ...more }: More & { variables?: string } = {},
) {
  const { needs: own, isNested = false }: Lab = LABS[name];
  const needs: Need[] = [...new Set([...own, ...(more.needs ?? [])])];
  return rows.map(([suffix, minutes, args, shows]): GateStep => {
    // Without npm in between: it would pass a signal on that the lab has got already, and so end the lab's clean-up.
    const command = [variables, "node testnet/main.ts", name, args].filter(Boolean).join(" ");
    const row: Row = [[name, suffix].filter(Boolean).join("-"), minutes, command, shows];
    return { ...step(row, { isNested, ...more, needs }), lab: name };
  });
}

/** Cuts the seeds from 1 to `total` into steps of `each` seeds. */
function bySeeds(total: number, each: number, make: (part: number, from: number) => GateStep[]): GateStep[] {
  return inParts(total / each, (part) => {
    const from = (part - 1) * each + 1;
    const seeds = each === 1 ? `${from}` : `${from} to ${from + each - 1}`;
    return make(part, from).map((made) => ({ ...made, seeds }));
  }).flat();
}

function inParts<T>(count: number, make: (part: number) => T): T[] {
  return Array.from({ length: count }, (_, index) => make(index + 1));
}

/** Returns a series of steps on one pair of kept hosts. */
function kvm(
  hostsName: string,
  options: string,
  rows: readonly Row[],
  needs: readonly Need[] = [],
): GateStep[] {
  const command = `node testnet/main.ts kvm ${options}`;
  const hosts = { folder: join(tmpdir(), `sojourn-kvm-${hostsName}`), end: `${command} --end` };
  const parts = rows.map(
    ([suffix, minutes, only, shows]): Row => [
      `${hostsName}-${suffix}`,
      minutes,
      `${options} --keep --only ${only}`,
      shows,
    ],
  );
  const [first, ...others] = lab("kvm", parts, { hosts, needs });
  return [{ ...first!, setup: `${command} --build` }, ...others];
}

const TESTS: GateStep[] = [
  step(["check", 1, "npm run check", "types, lint and format"]),
  step(["tests-quick", 6, `${VITEST} --project 'quick*'`, "the files of `npm test`"], WITH_ALL),
  ...inParts(5, (part) =>
    step(
      [
        `tests-long-${part}`,
        12,
        `${VITEST} --project 'long*' --shard=${part}/5`,
        "a fifth of the other test files",
      ],
      WITH_ALL,
    ),
  ),
  step(
    ["tests-seeds", 15, "bash test/new-seeds.sh 5", "the randomised tests, with five new seeds"],
    WITH_ALL,
  ),
  ...bySeeds(8, 1, (part, seed) => [
    step([
      `damaged-folder-${part}`,
      3,
      `SEED=${seed} ${VITEST} test/e2e/damaged-data-folder.test.ts`,
      "no damaged file of a data folder leads to a wrong backup",
    ]),
  ]),
  step(
    ["kernel", 10, "npm run test:kernel", "device mapper, LVM, NBD, the write tracker and a watchdog"],
    WITH_XEN,
  ),
  step(
    ["kernel-debian", 15, "npm run test:kernel -- --dom0 debian", "the same under udev and LVM"],
    WITH_XEN,
  ),
];

const INSTALLATION: GateStep[] = [
  ...lab("quick-start", [["", 1, "", LABS["quick-start"].shows]]),
  step([
    "install",
    4,
    "bash testnet/labs/install/install-check.sh",
    "the same with what npm installs, from a file and from git",
  ]),
  ...lab("new-machine", [["", 15, "", LABS["new-machine"].shows]]),
  ...lab("package", [
    ["deb", 2, "", LABS.package.shows],
    ["released", 6, "--from 46c5462d", "the same, from the package of 0.6.0"],
  ]),
  ...lab("package", [["rpm", 3, "--rpm", "the same for the rpm; remedies for nftables, firewalld and ufw"]], {
    needs: programs("rpmbuild"),
  }),
  ...lab("package", [["update", 10, "bookworm trixie", "the same on new Debian 12 and 13, from 0.2.0 on"]], {
    needs: programs("debootstrap"),
  }),
];

const SIMULATIONS: GateStep[] = [
  step(
    ["sim-migration", 5, "npm run sim -- --seeds 1000 --from 1", "migrations with crashes and cut links"],
    {
      seeds: "1 to 1000",
    },
  ),
  step(
    ["sim-maintain", 3, "npm run sim -- maintain --seeds 2000 --from 1", "rolling maintenance and its lock"],
    {
      seeds: "1 to 2000",
    },
  ),
  step(["sim-failover", 3, "npm run sim -- failover --seeds 100000 --from 1", "leases and elections"], {
    seeds: "1 to 100000",
  }),
  step(["sim-points", 5, "npm run sim -- points --seeds 200 --from 1", "replication with power cuts"], {
    seeds: "1 to 200",
  }),
  step(["model-migration", 30, "npm run model", "every order of a handover's events is safe"]),
  step(["model-mutants", 5, "npm run model -- --mutant all", "that model finds each rule that is broken"]),
  step(["model-failover", 2, "npm run model:failover", "the same two for leases and elections"]),
  ...inParts(4, (part) =>
    step([
      `mutants-${part}`,
      15,
      `npm run mutate -- --part ${part}/4`,
      "the simulations find each broken line",
    ]),
  ),
  step(["mutants-points", 15, "npm run mutate -- --points", "the same for replication"]),
];

const MIGRATIONS: GateStep[] = [
  ...lab("tour", [
    ["plain", 2, "", LABS.tour.shows],
    [
      "returns",
      3,
      "--route A,B,C,A,B --restart-daemons --extra-moves --disk-size 1GiB --fill 32MiB",
      "a return is as cheap after five more moves, and after restarts of the daemons",
    ],
  ]),
  ...lab("qemu", [["", 10, "", "a Linux on QEMU moves with its ext4 and its network"]], WITH_QEMU),
  ...lab("faults", [
    ["kills", 15, "--only kill-,restoring-,data-process-", "killed daemons at every step of a migration"],
    ["short-cuts", 12, "--only 1s-,cut-5s,stall-5s", "links that are cut or stalled for 1 and 5 s"],
    ["long-cuts", 10, "--only 30s-", "the same for 30 s"],
    ["lanes", 5, "--only lane-", "one of a transfer's connections is cut, paused or stalled"],
  ]),
  ...lab(
    "libvirt",
    [
      [
        "12",
        4,
        "--off --protect",
        "libvirt 9.0, UEFI and a TPM: moves, also while off; replication, adoption",
      ],
      ["13", 4, "--debian 13 --restart", "libvirt 11.3: moves, and a failover"],
      ["cloud", 5, "--cloud", "three guests that share their base images"],
      ["daemon", 8, "--break daemon", "a killed daemon at each step of a migration"],
      ["libvirtd", 8, "--break libvirtd", "a killed libvirtd at each step"],
      ["link", 10, "--break link disk", "a cut link at each step; a full disk"],
      ["virsh-1", 15, "--break start resume resume-received", "`virsh start` and `resume` at each step"],
      ["virsh-2", 15, "--break destroy undefine", "`virsh destroy` and `undefine` at each step"],
      ["virsh-3", 15, "--break managedsave migrate", "`virsh managedsave` and `migrate` at each step"],
    ],
    WITH_LIBVIRT,
  ),
  ...lab(
    "libvirt",
    [["modular", 4, "--protect", "libvirt's modular daemons: moves, replication, adoption"]],
    {
      needs: [DEBIAN_12],
      setup: "npm run unpack -- modular",
      variables: "MODULAR=1",
    },
  ),
];

/** The disks of a week are too small for lanes, unless those are forced on. */
const LANES = { variables: "SOJOURN_LANES=2" };

function weeks(name: string, [total, each]: [number, number], [args, shows]: [string, string], more: More) {
  return bySeeds(total, each, (part, from) => {
    const seeds = `${args} --no-shrink --from ${from} --seeds ${each}`.trim();
    return lab("week", [[`${name}-${part}`, 12, seeds, shows]], more);
  });
}

const WEEKS: GateStep[] = [
  ...weeks("plain", [100, 10], ["", "an operator's week with the test guest"], WITH_FULL_DISKS),
  ...weeks("lanes", [24, 8], ["", "the same with two connections for each transfer"], {
    ...WITH_FULL_DISKS,
    ...LANES,
  }),
  ...lab(
    "week",
    [["lists", 30, "--no-shrink --replay testnet/labs/week/lists/*.txt", "weeks that once failed"]],
    WITH_FULL_DISKS,
  ),
  ...weeks("layers", [100, 10], ["--layers", "a week on QEMU, with base images"], {
    ...WITH_QEMU,
    needs: [ROOT, DEBIAN, ...programs("qemu-img", "as", "ld")],
  }),
  ...lab(
    "week",
    [
      [
        "layers-lists",
        3,
        "--layers --no-shrink --replay testnet/labs/week/lists/layers/*",
        "such weeks that once failed",
      ],
    ],
    { ...WITH_QEMU, needs: [ROOT, DEBIAN, ...programs("qemu-img", "as", "ld")] },
  ),
  ...weeks(
    "libvirt",
    [100, 10],
    ["--libvirt", "a week on libvirt, with `virsh` at any moment"],
    WITH_LIBVIRT,
  ),
  ...lab(
    "week",
    [
      [
        "libvirt-lists",
        5,
        "--libvirt --no-shrink --replay testnet/labs/week/libvirt/lists/*",
        "such weeks that once failed",
      ],
    ],
    { ...WITH_LIBVIRT, ...LANES },
  ),
];

/** The fault points of a recovery point, as patterns for `--breaks`. */
const POINT_FAULTS = ["sending", "arriving", "before-whole", "whole"];

const POINTS: GateStep[] = [
  ...lab(
    "points",
    POINT_FAULTS.map((at) => [
      at,
      12,
      `--points 50 --breaks point-${at}:`,
      `50 recovery points; faults at \`${at}\``,
    ]),
  ),
  ...lab(
    "points",
    ["frozen", ...POINT_FAULTS].map((at) => [
      `qemu-${at}`,
      15,
      `--guest qemu --quiesce --points 40 --breaks point-${at}:`,
      `40 points of a Linux with SQLite, with \`--quiesce\`; faults at \`${at}\``,
    ]),
    { ...WITH_QEMU, needs: [...LINUX_GUEST, ...programs("sqlite3")] },
  ),
  ...lab(
    "points",
    [
      ["xen", 30, "--guest xen --points 30 --breaks source", "30 points of that Linux on Xen, with 4 faults"],
      [
        "xen-qdisk",
        15,
        "--guest xen-qdisk --points 12 --breaks sending:kill",
        "12 points with qdisks, with 2 faults",
      ],
    ],
    { ...WITH_XEN, needs: [...XEN, ...programs("sqlite3")] },
  ),
];

const CLUSTERS: GateStep[] = [
  ...bySeeds(30, 15, (part, from) =>
    lab("restarts", [
      [`faults-${part}`, 15, `faults --from ${from} --runs 15`, "a VM with failover never runs twice"],
    ]),
  ),
  ...lab("restarts", [
    ["power", 5, "power", "it runs on another host within 35 s of a power cut"],
    ["switch", 3, "switch", "it does not restart while the switch is away"],
  ]),
  ...lab("restarts", [["thin", 4, "thin", "it keeps its lease on a full uplink"]], { needs: [SLOW_LINKS] }),
  ...lab("restarts", [["qemu", 4, "qemu", "a Linux finds its files after a failover"]], WITH_QEMU),
  // The slack allows for other work on the machine.
  ...lab("cluster", [
    ["", 2, "--hosts 5 --slack 3 --rest 10 --changes 10", "hosts find each other, and notice dead ones"],
  ]),
  ...lab(
    "partition",
    ["halves", "three-way", "one-way"].map((shape) => [shape, 5, `--shape ${shape}`, LABS.partition.shows]),
  ),
  // The other runs of `sites` judge times, and need a machine without other work.
  ...lab("sites", [["", 4, "routers no-way", "hosts behind NAT punch or relay"]]),
  ...lab("journey", [["", 2, "", LABS.journey.shows]], WITH_LIBVIRT),
  ...lab("night", [["", 12, "", `${LABS.night.shows}; the same with faults`]], WITH_LIBVIRT),
];

const XEN_BREAKS = [
  "receiver-killed,sender-killed,sender-killed-suspended",
  "source-daemon-frozen,source-daemon-before-go,source-daemon-after-go",
  "destination-daemon-ready,destination-daemon-go,destination-daemon-owner",
  "link-before-go,link-after-go,destination-memory",
  "destination-hotplug,orphan-unpaused,orphan-cancelled",
];

const XEN_HOSTS: GateStep[] = lab(
  "xen",
  [
    ["pvh", 10, "", "Xen 4.17: a PVH guest moves over three hosts; its kernel arrives as a layer"],
    ["hvm", 11, "--fast --type hvm --reboot", "an HVM guest moves, and reboots"],
    ["qdisk", 7, "--fast --disks qdisk --reboot", "a PVH guest with qdisks moves, and reboots"],
    ["network", 12, "--fast --network", "a guest stays on its LAN when it moves"],
    ["power-cut", 15, "--fast --off --power-cut", "a guest moves while it is off, and after a power cut"],
    ["try", 15, "--try", "test boots of a replica, with a killed daemon"],
    ["failover", 20, "--restart", "failovers after a power cut, and by Xen's watchdog"],
    ["busy", 20, "--fast --pvh-dom0 --busy --memory 120MiB", "a busy guest is slowed, and no cap remains"],
    ["pvshim", 31, "--fast --debian 13 --type pvshim --memory 768MiB", "Xen 4.20: a former PV guest moves"],
    ...XEN_BREAKS.map(
      (names, index): Row => [
        `breaks-${index + 1}`,
        15,
        `--pvh-dom0 --break ${names} ${QUIET_XEN_GUEST}`,
        `broken migrations: ${names.replaceAll(",", ", ")}`,
      ],
    ),
    [
      "maintain",
      46,
      "--pvh-dom0 --maintain",
      "on logical volumes: take-over, moves, real reboots, replica, restore",
    ],
    [
      "debian",
      69,
      "--dom0 debian --type pvh,hvm,pv --host-reboot",
      "Debian as installed: three VMs; host reboots",
    ],
    ["upgrade", 30, "--fast --dom0 debian --upgrade", "a rolling upgrade of the package under a running VM"],
    [
      "single-legacy",
      30,
      "--single legacy",
      "Xen 4.20: an HVM guest without PV drivers moves there and back",
    ],
    ["single-vlan", 20, "--single vlan", "Xen 4.20: a PVH guest in a VLAN moves into a thin pool"],
    ["single-busy", 35, "--single busy", "Xen 4.20: a guest with two busy vCPUs is slowed, and moves"],
    ["single-uefi", 20, "--single uefi", "Xen 4.20: an HVM guest with UEFI moves"],
    ["single-large", 20, "--single large", "Xen 4.20: an HVM guest with 4200 MiB of addresses moves"],
  ],
  WITH_XEN,
);

/** The two series with AppArmor have no guest in common. Each has its own hosts, so that a failure repeats only one. */
const KVM_MAINTENANCE: readonly Row[] = [
  ["boot", 15, "boot cluster create-small", "the package on two new hosts with KVM and AppArmor; a cluster"],
  ["maintain", 15, "maintain", "`maintain` with real reboots"],
  ["night", 30, "night thin purge", "the guide's hook updates Sojourn on both hosts; a thin pool; a purge"],
];

const KVM_GUESTS: readonly Row[] = [
  [
    "create",
    12,
    "boot cluster create-web create-db create-plain",
    "new hosts; guests with UEFI and a TPM, and one without libvirt",
  ],
  ["move", 20, "move-web move-db move-plain", "each moves there and back, reboots, and moves again"],
  ["busy", 15, "network busy", "a move with an open connection; a busy guest"],
  ["protect", 15, "protect try backup", "replication with `--quiesce`, a test boot, backups"],
  ["update", 12, "update reboot", "the package is installed again under the guests; host reboots"],
  ["failover", 12, "power-cut", "a failover after a power cut"],
  ["drain", 15, "drain no-apparmor", "a drain at shutdown; a move to a host without AppArmor, and back"],
];

const WITH_SELINUX: readonly Row[] = [
  [
    "boot",
    15,
    "boot cluster undo install-db register",
    "SELinux, firewalld and modular daemons: `setup`; a guest",
  ],
  ["move", 15, "there back backup protect try", "it moves there and back; its backup, replica and test boot"],
  ["apparmor", 12, "apparmor", "it moves to a host with AppArmor, and back"],
];

export const STEPS: readonly GateStep[] = [
  ...[
    ...TESTS,
    ...INSTALLATION,
    ...SIMULATIONS,
    ...MIGRATIONS,
    ...WEEKS,
    ...POINTS,
    ...CLUSTERS,
    ...XEN_HOSTS,
  ],
  ...["12", "13"].flatMap((release) =>
    [KVM_MAINTENANCE, KVM_GUESTS].flatMap((rows) => kvm(release, `--debian ${release}`, rows)),
  ),
  ...kvm("12-selinux", "--selinux", WITH_SELINUX, [DEBIAN_12]),
];

export const GATE: Table = { setup: ". .ci/steps.sh; prepare; rm -rf .cache/bundle; bundle", steps: STEPS };
