/**
 * The settings of xl.cfg that Sojourn does not take over. If a VM can do without a setting, it is left out with a note;
 * otherwise it is refused with a remedy. Files in use may also have names that xl does not know, because xl ignores
 * them.
 */

/** Settings that are refused, each with the reason and the remedy. A setting that is switched off is not refused. */
export const REFUSED: Record<string, readonly [reason: string, remedy: string]> = {
  ...group(
    ["pci", "usbdev", "usbctrl", "dtdev", "ioports", "irqs", "iomem", "gfx_passthru"],
    ["a device of this host is passed through", "take it out: it cannot move to another host"],
  ),
  nomigrate: ["the configuration forbids migration", "remove this setting if the VM may migrate"],
  vtpm: ["a virtual TPM keeps its state in a domain of its own", "take it out"],
  p9: ["a folder of this host is shared with the guest", "take it out, or give the guest a disk"],
  channel: ["a program of this host talks to the guest", "take it out, or use the network"],
  spice: ["SPICE is not supported", "use vnc = 1"],
  ...group(
    ["device_model_override", "device_model_stubdomain_override", "stubdomain_kernel", "stubdomain_ramdisk"],
    ["a custom device model is not supported", "take it out"],
  ),
  ...group(
    ["device_model_args", "device_model_args_pv", "device_model_args_hvm"],
    ["arguments for the device model are not supported", "take it out"],
  ),
  bootloader_user: [
    "it names a user of this host",
    "take it out: with bootloader_restrict, Xen then takes one of its own users for QEMU",
  ],
  driver_domain: ["driver domains are not supported", "take it out"],
  ...group(
    ["firmware_override", "bios_path_override", "smbios_firmware", "acpi_firmware", "pvshim_path"],
    ["a custom firmware is not supported", "take it out"],
  ),
};

/** Settings that are left out because a VM can do without them, each with a note for the user. */
export const LEFT_OUT: Record<string, string> = {
  device_model: "xl ignores it, too",
  vif2: "xl ignores it, too",
  vncviewer: "`xl vncviewer` opens a viewer",
  sdl: "a window on a host's own screen cannot move; use vnc = 1",
  cpus: "`xl vcpu-pin` pins the VM to processors where it is",
  cpus_soft: "`xl vcpu-pin` pins the VM to processors where it is",
  pool: "`xl cpupool-migrate` puts the VM into a pool where it is",
};

/**
 * Settings that only have a meaning together with another setting. That other setting is refused or left out, so
 * these can be ignored.
 */
const BESIDE_OTHERS = /^(?:pci_\w+|spice\w+|opengl|display|xauthority|rdm\w*|stubdomain_\w+)$/;

/** Other settings that xl knows. They are refused too, because without them the VM would not be the same. */
const KNOWN_TO_XL = new Set([
  ...["init_seclabel", "seclabel", "oos", "pvshim_cmdline", "pvshim_extra", "period", "slice", "latency"],
  ...["extratime", "vuart", "vnuma", "max_grant_version", "e820_host", "passthrough", "device_tree"],
  ...["bootloader_args", "acpi_laptop_slate", "altp2mhvm", "mca_caps", "altp2m", "vmtrace_buf_kb"],
  ...["vdispl", "pvcalls", "vsnd", "device_model_stubdomain_seclabel", "device_model_user"],
  ...["dm_restrict", "vkb_device", "gic_version", "tee", "vkb", "nr_spis", "sve", "virtio"],
  ...["xend_suspend_evtchn_compat", "msr_relaxed", "vpmu", "xenstore_quota", "llc_colors"],
]);

/** Names that xen-tools, libvirt and Xen's former toolstack wrote, and that no xl reads. */
export const NEVER_READ: ReadonlySet<string> = new Set([
  ...["dhcp", "ip", "netmask", "gateway", "broadcast", "hostname", "nfs_server", "nfs_root", "xen_shell"],
  ...["parallel", "cdrom", "vncconsole", "description", "on_xend_start", "on_xend_stop"],
]);

/** Classifies a setting that Sojourn does not import. `unread`: no known version of xl reads it. */
export function treatmentOf(key: string): "refused" | "left-out" | "idle" | "unread" {
  if (Object.hasOwn(REFUSED, key)) return "refused";
  if (Object.hasOwn(LEFT_OUT, key)) return "left-out";
  if (BESIDE_OTHERS.test(key)) return "idle";
  return KNOWN_TO_XL.has(key) ? "refused" : "unread";
}

function group<T>(keys: readonly string[], value: T): Record<string, T> {
  return Object.fromEntries(keys.map((key) => [key, value]));
}
