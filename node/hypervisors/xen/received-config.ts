/**
 * Replaces xl's configuration at the head of a received stream. Another host wrote it, and libxl would obey it: it
 * could give the guest any file, device or port of this host, or run any program. So xl gets a configuration that this
 * host writes from the VM's specification.
 *
 * A running machine has details that the specification does not know: values that libxl chose when it created the machine,
 * and what an administrator has changed with xl since. Only these are taken from the peer's configuration, each with a
 * schema of its own.
 */

import { z } from "zod";
import { explainIssues } from "../../../protocol/issue-words.ts";
import { badStream } from "../errors.ts";
import type { DomainSpec } from "../hypervisor.ts";
import { CPUS_MAX, KernelName, MacAddress, NICS_MAX, Word } from "../settings.ts";
import { bootFileName } from "./boot-files.ts";
import {
  DEFAULT_BRIDGE,
  largestBytes,
  networkOf,
  parseXenConfig,
  Vlan,
  type XenConfig,
  type XenHostOptions,
} from "./config.ts";
import { XenOptions } from "./options.ts";
import { unappliedVlans } from "./vlan-scripts.ts";
import { MEMORY_BYTES_MIN, placeOf, type Vif, xlConfig } from "./xl-config.ts";

const KIB = 1024;
const MIB = 1 << 20;
const MEMORY_SLACK_BYTES = 64 * MIB;
const VIDEO_MEMORY_KIB_MAX = 256 * KIB;
const GRANT_FRAMES_MAX = 1 << 16;
const DEVICE_NUMBER_MAX = 255;

/** A list that must be empty: libxl writes an empty list or leaves the field out. */
const None = z.array(z.unknown()).length(0).nullish();
const Ignored = z.unknown().optional();
const Flag = z
  .enum(["True", "False"])
  .transform((word) => Number(word === "True"))
  .optional();
const Kib = z.int().min(0);
const GrantFrames = z.int().min(1).max(GRANT_FRAMES_MAX).optional();

const Nic = z.object({
  devid: z.int().min(0).max(DEVICE_NUMBER_MAX).optional(),
  mac: MacAddress,
  bridge: Word.optional(),
  vlan: Vlan.optional(),
});
/** `pdev_path` is empty or missing for a CD-ROM drive without a medium. */
const Disk = z.object({
  pdev_path: z.string().default(""),
  vdev: z.string().optional(),
  is_cdrom: z.int().default(0),
});
/**
 * The screen and the keyboard of a VM that is not HVM. The received values are not used, because this host makes both
 * devices from the VM's settings.
 */
const Screens = z.array(z.unknown()).max(1).nullish();
const Received = z
  .object({
    c_info: z.object({ name: z.string(), uuid: z.string() }),
    b_info: z.object({
      /** The numbers of the vCPUs that are online. */
      avail_vcpus: z.array(z.int().min(0)).min(1).max(CPUS_MAX).optional(),
      max_memkb: Kib,
      /** The memory that the guest has now. It is less than `max_memkb` if the guest has given memory back. */
      target_memkb: Kib.optional(),
      video_memkb: Kib.max(VIDEO_MEMORY_KIB_MAX).optional(),
      max_grant_frames: GrantFrames,
      max_maptrack_frames: GrantFrames,
      max_grant_version: z.int().min(1).max(2).optional(),
      // The other host may have another scheduler, whose values mean nothing here.
      sched_params: z
        .object({
          weight: XenOptions.shape.cpu_weight.optional().catch(undefined),
          cap: XenOptions.shape.cap.optional().catch(undefined),
        })
        .optional(),
      arch_x86: z.object({ msr_relaxed: Flag }).optional(),
      "type.hvm": z.object({ pirq: Flag }).optional(),
    }),
    disks: z.array(Disk).default([]),
    nics: z.array(Nic).max(NICS_MAX).default([]),
    vfbs: Screens,
    vkbs: Screens,
    on_poweroff: Ignored,
    on_reboot: Ignored,
    on_watchdog: Ignored,
    on_crash: Ignored,
    on_soft_reset: Ignored,
  })
  // Refuse devices of any other kind, because the guest would lose them here.
  .catchall(None);
type Received = z.infer<typeof Received>;

export type ReceivedDeps = {
  spec: DomainSpec;
  host: XenHostOptions;
  /** True if this host lets a VM join a network that its settings do not name, such as `bridge:br0`. */
  mayJoin(network: string): boolean;
  /** Xen's folder of hotplug scripts, except in tests. */
  scriptsFolder?: string;
};

/**
 * Returns the configuration that xl reads here, in the syntax of xl.cfg. Throws HYPERVISOR_BAD_STREAM if the received
 * one is not of the VM in `spec`, or if the guest has a device that it would not have here.
 */
export function ownConfig(received: string, { spec, host, mayJoin, scriptsFolder }: ReceivedDeps): string {
  const { c_info, b_info, disks, nics, vfbs } = parse(received);
  const config = parseXenConfig(spec.config);
  // A guest that was taken over while it ran has its id as its UUID, until it moves or reboots.
  if (c_info.name !== spec.name || ![spec.id, config.uuid].includes(c_info.uuid))
    throw badStream("the received configuration belongs to another VM");
  if (b_info.max_memkb * KIB > largestBytes(spec.memoryBytes, config) + MEMORY_SLACK_BYTES)
    throw badStream("the received configuration has more memory than the source announced");
  if (vfbs?.length && (config.type === "hvm" || config.options.vnc !== 1))
    throw badStream("its guest has a graphical console, which its settings lack");
  const cdroms = cdromsOf(disks, { spec, config });
  const { memoryBytes, settings } = detailsOf(b_info, { spec, config });
  const cpus = b_info.avail_vcpus?.length ?? config.cpus;
  const vifs = vifsOf(nics, { config, mayJoin }).map((vif) => ({
    // Only Xen's own script sets VLANs up.
    ...(host.vifScript !== undefined && vif.vlan === undefined && { script: host.vifScript }),
    ...vif,
  }));
  // The guest may have got a card with a VLAN after its boot.
  const [unapplied] = unappliedVlans({ vifs }, scriptsFolder);
  if (unapplied !== undefined) throw badStream(unapplied);
  const running = { ...config, cpus, vifs, ...(cdroms && { cdroms }) };
  return xlConfig({ ...spec, memoryBytes }, running, host, settings);
}

/**
 * Returns the guest's CD-ROM drives, with the media that are in them now. Throws HYPERVISOR_BAD_STREAM if the guest has
 * a disk that is neither such a drive nor one of the disks that migrate.
 */
function cdromsOf(
  disks: Received["disks"],
  { spec, config }: { spec: DomainSpec; config: XenConfig },
): XenConfig["cdroms"] {
  const places = spec.vbds.map(({ name }) => placeOf({ id: spec.id, name }, config).target);
  const isDrive = ({ vdev, is_cdrom }: Received["disks"][number]): boolean =>
    is_cdrom !== 0 && config.cdroms?.some((drive) => drive.vdev === vdev) === true;
  const lost = disks.find((disk) => !places.includes(disk.pdev_path) && !isDrive(disk));
  if (lost !== undefined)
    throw badStream(`its guest has the disk ${lost.pdev_path}, which is not part of the migration`);
  return config.cdroms?.map(({ vdev }) => {
    const path = disks.find((disk) => disk.vdev === vdev)?.pdev_path ?? "";
    const image = KernelName.safeParse(bootFileName(path, config)).data;
    return { vdev, ...(image !== undefined && { image }) };
  });
}

function parse(text: string): Received {
  let value: unknown;
  try {
    value = JSON.parse(text.replace(/\0+$/, ""));
  } catch {
    throw badStream("its configuration is not JSON");
  }
  const parsed = Received.safeParse(value);
  if (parsed.success) return parsed.data;
  throw badStream(`its configuration is refused: ${explainIssues(parsed.error)}`);
}

/** Returns the guest's current memory size, and the xl.cfg settings that preserve its running machine. */
function detailsOf(
  machine: Received["b_info"],
  { spec, config }: { spec: DomainSpec; config: XenConfig },
): { memoryBytes: number; settings: Readonly<Record<string, number>> } {
  const { target_memkb: targetKib = spec.memoryBytes / KIB, video_memkb: videoKib = 0 } = machine;
  const targetBytes = Math.max(MEMORY_BYTES_MIN, Math.ceil((targetKib * KIB) / MIB) * MIB);
  const maxBytes = largestBytes(spec.memoryBytes, config);
  const memoryBytes = Math.min(maxBytes, targetBytes);
  const { max_grant_frames, max_maptrack_frames, max_grant_version, sched_params, arch_x86 } = machine;
  const settings = {
    max_grant_frames,
    max_maptrack_frames,
    max_grant_version,
    cpu_weight: sched_params?.weight,
    cap: sched_params?.cap,
    maxvcpus: config.options.maxvcpus ?? config.cpus,
    maxmem: memoryBytes < maxBytes ? maxBytes / MIB : undefined,
    videoram: config.type === "hvm" && videoKib > 0 ? Math.ceil(videoKib / KIB) : undefined,
    msr_relaxed: arch_x86?.msr_relaxed,
    // Set this explicitly: xl's default is off for a boot, but on for an arriving guest.
    hvm_pirq: machine["type.hvm"]?.pirq,
  };
  const known = Object.entries(settings).filter((entry): entry is [string, number] => entry[1] !== undefined);
  return { memoryBytes, settings: Object.fromEntries(known) };
}

/**
 * Returns the network cards that the guest has now. They may differ from its settings, because cards can be attached
 * and detached while the guest runs.
 */
function vifsOf(
  nics: Received["nics"],
  { config, mayJoin }: { config: XenConfig } & Pick<ReceivedDeps, "mayJoin">,
): Vif[] {
  return nics.map(({ devid, mac, bridge = DEFAULT_BRIDGE, vlan }) => {
    const attached: Vif = { mac, bridge, type: "vif", ...(vlan !== undefined && { vlan }) };
    const known = config.vifs.find((vif) => vif.mac === mac);
    if (known === undefined && !mayJoin(networkOf(attached))) {
      const reason = `its guest has a network card on the bridge ${bridge}, which this host's migration.networksAllowed does not allow`;
      throw badStream(reason);
    }
    return { ...(known ?? attached), ...(devid !== undefined && { devid }) };
  });
}
