/**
 * Replaces the files, interfaces and sockets of this host that QEMU's arguments name, so that a second QEMU can build
 * the same machine beside the first.
 */

/** Options that only describe the machine, and are passed on unchanged. */
const KEPT = [
  ...["-device", "-set", "-global", "-machine", "-M", "-cpu", "-smp", "-m", "-numa", "-smbios", "-rtc"],
  ...["-boot", "-vga", "-uuid"],
];
const FLAGS = ["-usb", "-nodefaults", "-no-user-config"];
/** Devices of the host itself: a second QEMU would take them away from the guest, or could not open them. */
const HOST_DEVICES =
  /^(?:vfio|vhost|usb-host|usb-redir|scsi-generic|scsi-block|virtio-9p|tpm|ivshmem|loader)/;
const OBJECTS = /^(?:iothread|rng-builtin|rng-random|memory-backend-ram|throttle-group)\b/;

/**
 * Returns the same arguments, without the resources of this host that they name. Undefined if an argument might
 * affect the host.
 */
export function standIns(args: readonly string[]): string[] | undefined {
  const kept: string[] = [];
  for (let index = 0; index < args.length; index++) {
    const option = args[index]!.replace(/^--/, "-");
    if (FLAGS.includes(option)) {
      kept.push(option);
      continue;
    }
    const value = standIn(option, args[++index] ?? "");
    if (value === undefined) return undefined;
    kept.push(option, value);
  }
  return kept;
}

function standIn(option: string, value: string): string | undefined {
  if (option === "-device" && HOST_DEVICES.test(typeOf(value))) return undefined;
  if (option === "-set" && !value.startsWith("device.")) return undefined;
  if (KEPT.includes(option)) return value;
  if (option === "-object") return OBJECTS.test(value) ? value : undefined;
  if (option === "-netdev") return hubPort(value);
  if (option === "-chardev") return `null,id=${fieldOf(value, "id")}`;
  if (option === "-serial" || option === "-parallel") return value.startsWith("chardev:") ? value : "null";
  if (option === "-blockdev")
    return JSON.stringify({ ...emptyNode(fieldOf(value, "node-name")), size: 1 << 20 });
  return undefined;
}

function emptyNode(name: string): object {
  return { driver: "null-co", "node-name": name, "read-zeroes": true };
}

export function hubPort(netdev: string): string {
  return `hubport,hubid=0,id=${fieldOf(netdev, "id")}`;
}

/** The device's type: the first word of its options, or their `driver`. Options may also be JSON. */
function typeOf(device: string): string {
  return device.startsWith("{")
    ? fieldOf(device, "driver")
    : device.replace(/^driver=/, "").split(",", 1)[0]!;
}

function fieldOf(options: string, name: string): string {
  if (options.startsWith("{")) {
    const parsed: Record<string, unknown> = JSON.parse(options);
    return String(parsed[name]);
  }
  return new RegExp(`(?:^|,)${name}=([^,]*)`).exec(options)?.[1] ?? "";
}
