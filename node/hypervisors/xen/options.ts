/**
 * Settings of xl.cfg that travel with a VM under their own names. Another host may have chosen them, so each has a
 * strict schema, and none can name a file, a device or an address of this host.
 */

import { z } from "zod";

/**
 * Tells the user how to turn a running PV guest into a VM that can migrate. Debian's Xen cannot migrate a running PV guest.
 */
export const PV_WAY_OUT =
  "convert it to PVH, which needs a reboot: `sojourn stop`, `sojourn release`, then `sojourn create --from-xl FILE --type pvshim`";

const Flag = z.literal([1, 0]);
/** Processors as `xl` names them, such as "2-5,^3", or one such text for each virtual processor. */
const CpuRange = z
  .string()
  .max(200)
  .regex(/^(?:all|\d+(?:-\d+)?)(?:,\^?\d+(?:-\d+)?)*$/, "as 2-5,^3");
const CpuRanges = z.union([CpuRange, z.array(CpuRange).min(1).max(64)]);
/** xl's setting `cpuid`: which features of the processor Xen shows to the guest. */
const CpuId = z
  .string()
  .max(1000)
  .regex(/^[\w:,=.-]+$/, "as host,tm=0");

/** A group of features that Hyper-V offers its guests. A "!" before its name turns it off. */
const HypervGroup = z
  .string()
  .regex(/^!?[a-z_]{1,40}$/)
  .meta({ examples: ["all"] });

const UsbDevice = z.enum(["tablet", "mouse", "keyboard"]);
/** A text in the tables by which the firmware describes the machine. Windows' activation and cloud-init read them. */
const SmbiosText = z
  .string()
  .max(300)
  .regex(/^[a-z_]{1,40}=[^\p{C}"\\]*$/u, "as system_serial_number=1234, without quotes and backslashes");

export const XenOptions = z.strictObject({
  /** 1: runs a PV guest in a PVH domain. */
  pvshim: Flag.exactOptional(),
  maxvcpus: z.int().min(1).max(64).exactOptional(),
  /** In MiB: the size up to which the guest's memory can grow while it runs. */
  maxmem: z
    .int()
    .min(32)
    .max(1 << 24)
    .exactOptional(),
  /** The processors on which the VM may run. On a host that has none of them, the VM may run on any processor. */
  cpus: CpuRanges.exactOptional(),
  cpus_soft: CpuRanges.exactOptional(),
  cpuid: z.union([CpuId, z.array(CpuId).max(64)]).exactOptional(),
  on_reboot: z.enum(["restart", "destroy"]).exactOptional(),
  on_crash: z.enum(["preserve", "restart"]).exactOptional(),
  on_watchdog: z.enum(["preserve", "restart", "destroy"]).exactOptional(),
  cpu_weight: z.int().min(1).max(65_535).exactOptional(),
  cap: z.int().min(0).max(6400).exactOptional(),
  shadow_memory: z.int().min(0).max(65_536).exactOptional(),
  max_event_channels: z.int().min(1).max(131_071).exactOptional(),
  max_grant_frames: z.int().min(1).max(65_536).exactOptional(),
  max_maptrack_frames: z.int().min(1).max(65_536).exactOptional(),
  rtc_timeoffset: z.int().min(-86_400).max(86_400).exactOptional(),
  localtime: Flag.exactOptional(),
  timer_mode: z
    .union([
      z.int().min(0).max(3),
      z.enum([
        "delay_for_missed_ticks",
        "no_delay_for_missed_ticks",
        "no_missed_ticks_pending",
        "one_missed_tick_pending",
      ]),
    ])
    .exactOptional(),
  acpi: Flag.exactOptional(),
  acpi_s3: Flag.exactOptional(),
  acpi_s4: Flag.exactOptional(),
  apic: Flag.exactOptional(),
  pae: Flag.exactOptional(),
  nx: Flag.exactOptional(),
  hap: Flag.exactOptional(),
  hpet: Flag.exactOptional(),
  vpt_align: Flag.exactOptional(),
  nestedhvm: z.literal(0).exactOptional(),
  viridian: z.union([Flag, z.array(HypervGroup).max(32)]).exactOptional(),
  ms_vm_genid: z.enum(["generate", "none"]).exactOptional(),
  xen_platform_pci: Flag.exactOptional(),
  vendor_device: z.enum(["none", "xenserver"]).exactOptional(),
  /** In MiB. */
  mmio_hole: z.int().min(256).max(3840).exactOptional(),
  hvm_pirq: Flag.exactOptional(),
  smbios: z.array(SmbiosText).min(1).max(128).exactOptional(),
  bootloader_restrict: Flag.exactOptional(),
  bios: z.enum(["rombios", "seabios", "ovmf"]).exactOptional(),
  firmware: z.enum(["bios", "uefi", "seabios", "rombios", "ovmf"]).exactOptional(),
  boot: z
    .string()
    .regex(/^[acdn]{1,4}$/)
    .meta({ examples: ["c", "cd"] })
    .exactOptional(),
  device_model_version: z.literal("qemu-xen").exactOptional(),
  hdtype: z.enum(["ide", "ahci"]).exactOptional(),
  serial: z.enum(["pty", "none"]).exactOptional(),
  vga: z.enum(["stdvga", "cirrus", "none"]).exactOptional(),
  stdvga: Flag.exactOptional(),
  videoram: z.int().min(1).max(256).exactOptional(),
  nographic: Flag.exactOptional(),
  sdl: z.literal(0).exactOptional(),
  spice: z.literal(0).exactOptional(),
  vnc: Flag.exactOptional(),
  vncunused: Flag.exactOptional(),
  /** The number of the VNC display, which sets the port. If another VM has this display, the next free one is used. */
  vncdisplay: z.int().min(0).max(99).exactOptional(),
  vnclisten: z.literal("127.0.0.1").exactOptional(),
  /** The screen's password. No message may quote it. */
  vncpasswd: z
    .string()
    .regex(/^\P{C}{1,255}$/u, "1 to 255 characters, and no control characters")
    .exactOptional(),
  keymap: z
    .string()
    .regex(/^[a-z]{2}(?:-[a-z]{2})?$/)
    .meta({ examples: ["de", "pt-br"] })
    .exactOptional(),
  usb: Flag.exactOptional(),
  usbversion: z.int().min(1).max(3).exactOptional(),
  usbdevice: z.union([UsbDevice, z.array(UsbDevice).min(2).max(8)]).exactOptional(),
  soundhw: z.enum(["", "ac97", "es1370", "hda", "sb16"]).exactOptional(),
});
