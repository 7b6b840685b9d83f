/** The labs: programs that run whole clusters on this machine. `main.ts` starts them, and the gate and the soak make steps of them. */

import { DEBIAN, DEBIAN_12, MEMORY_8_GIB, type Need, programs, ROOT, TIME_NAMESPACES } from "./gate/needs.ts";

export type Lab = {
  shows: string;
  /** In this folder. */
  file: string;
  needs: readonly Need[];
  /** Of a run without options, on two cores. */
  minutes: number;
  /** Its hosts are emulated machines. On a slow machine they take five times as long. */
  isNested?: boolean;
  /** It only measures, and needs a machine without other work. The gate and the soak leave it out. */
  onlyMeasures?: boolean;
};

/** These labs download Debian's packages, and build a small Linux. */
export const LINUX_GUEST: readonly Need[] = [DEBIAN, ...programs("gcc", "mkfs.ext4")];
export const LIBVIRT: readonly Need[] = [ROOT, ...LINUX_GUEST];
export const XEN: readonly Need[] = [DEBIAN_12, ...programs("gcc", "mkfs.ext4", "qemu-system-x86_64", "xz")];
/** For `week --layers`. */
export const LAYERS: readonly Need[] = [ROOT, DEBIAN, ...programs("qemu-img", "as")];
const NAT = programs("ip", "nft", "conntrack");

export const LABS = {
  tour: {
    shows: "a busy VM moves over three hosts, and each migration sends only what it must",
    file: "labs/tour/run.ts",
    needs: [],
    minutes: 2,
  },
  qemu: {
    shows: "the same for a Linux on QEMU, with an ext4 and a network",
    file: "hosts/qemu/run.ts",
    needs: LINUX_GUEST,
    minutes: 10,
  },
  libvirt: {
    shows: "the same for a VM from virt-install, with UEFI and a TPM",
    file: "hosts/libvirt/run.ts",
    needs: LIBVIRT,
    minutes: 2,
  },
  "mixed-libvirt": {
    shows: "VMs move, and are adopted and restored, between libvirt 9.0 and 11.3",
    file: "hosts/libvirt/versions.ts",
    needs: [...LIBVIRT, ...programs("as")],
    minutes: 5,
  },
  xen: {
    shows: "the same on nested Xen hosts",
    file: "hosts/xen/run.ts",
    needs: XEN,
    minutes: 7,
    isNested: true,
  },
  kvm: {
    shows: "the Debian package on nested hosts with KVM, libvirt, systemd, and AppArmor or SELinux",
    file: "hosts/kvm/run.ts",
    needs: [ROOT, DEBIAN, MEMORY_8_GIB, ...programs("debootstrap", "gcc", "ip", "ssh", "qemu-img")],
    minutes: 120,
    isNested: true,
  },
  faults: {
    shows: "a VM survives killed daemons and cut links at every step of a migration",
    file: "labs/faults/run.ts",
    needs: [],
    minutes: 40,
  },
  week: {
    shows: "replication, backups and failover stay correct through an operator's week",
    file: "labs/week/run.ts",
    needs: [],
    minutes: 2,
  },
  day: {
    shows: "one host operates four: it replicates all VMs, retires a host and recovers a dead one",
    file: "labs/day/run.ts",
    needs: [ROOT, DEBIAN],
    minutes: 2,
  },
  backups: {
    shows: "a schedule keeps the promised states for 60 nights, through moves, a failover and faults",
    file: "labs/backups/nights.ts",
    needs: [ROOT],
    minutes: 3,
  },
  points: {
    shows: "200 recovery points are crash-consistent, and the last one boots after any fault",
    file: "labs/points/run.ts",
    needs: [],
    minutes: 40,
  },
  restarts: {
    shows: "a VM with failover never runs twice while hosts are paused, killed and cut off",
    file: "labs/failover/scenario.ts",
    needs: [ROOT, ...programs("ip")],
    minutes: 3,
  },
  night: {
    shows: "one command reboots six hosts, and thirty busy VMs come home",
    file: "labs/night/night.ts",
    needs: [...LIBVIRT, TIME_NAMESPACES, ...NAT],
    minutes: 12,
  },
  journey: {
    shows: "a client's TCP connection survives a libvirt guest's moves between NAT sites",
    file: "labs/journey/journey.ts",
    needs: [...LIBVIRT, ...NAT],
    minutes: 2,
  },
  sites: {
    shows: "hosts behind NAT punch or relay, at a good rate, and survive lost relays",
    file: "hosts/sites/scenario.ts",
    needs: [ROOT, ...LINUX_GUEST, ...NAT, ...programs("dnsmasq")],
    minutes: 10,
  },
  cluster: {
    shows: "20 hosts find each other, notice dead hosts, and cost little when idle",
    file: "labs/cluster/scenario.ts",
    needs: [],
    minutes: 5,
  },
  partition: {
    shows: "20 hosts are partitioned while VMs migrate, and agree again afterwards",
    file: "labs/cluster/partition-scenario.ts",
    needs: [ROOT, ...programs("ip")],
    minutes: 5,
  },
  "quick-start": {
    shows: "the commands of Getting started work",
    file: "labs/install/quick-start.sh",
    needs: [],
    minutes: 1,
  },
  package: {
    shows: "the Debian package is installed, updated under a VM, removed, reinstalled and purged",
    file: "labs/install/package-check.sh",
    needs: [ROOT, DEBIAN, ...programs("ip")],
    minutes: 2,
  },
  "new-machine": {
    shows: "the README's commands and the lab qemu work on a bare Debian",
    file: "labs/install/new-machine.sh",
    needs: [ROOT, DEBIAN, ...programs("debootstrap")],
    minutes: 15,
  },
  downtime: {
    shows: "the downtime grows neither with the disk nor with its dirty blocks",
    file: "labs/downtime.ts",
    needs: [],
    minutes: 4,
    onlyMeasures: true,
  },
  domains: {
    shows: "what 10,000 VMs on 200 hosts cost",
    file: "labs/scale/scenario.ts",
    needs: [],
    minutes: 5,
    onlyMeasures: true,
  },
} as const satisfies Record<string, Lab>;

export type LabName = keyof typeof LABS;
