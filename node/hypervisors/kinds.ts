/**
 * A table of each hypervisor's traits, which the command line and the daemon's processes can read without loading an
 * adapter. Code outside the adapters uses this table instead of testing for a kind.
 */

import { isRecord } from "../system/json-object.ts";
import type { HypervisorKind } from "./hypervisor.ts";
import { withNewGenid } from "./libvirt/generation-id.ts";
import { withGuid } from "./qemu/generation-id.ts";

export type KindTraits = {
  /** The mode of `create`. `test`: makes a test guest. `disks`: makes a VM from disks. `takeover`: registers a VM. */
  creation: "test" | "disks" | "takeover";
  /** The section of `config.json` whose `kernelFolder` holds the kernels that VMs boot directly. */
  kernelSettings: "qemu" | "xen" | undefined;
  /** Returns a VM's settings as `show` and other hosts may see them. */
  withoutSecrets(config: string): string;
  /** Returns the settings for a guest that boots from an earlier state: with a new VM generation ID, if it has one. */
  withNewGenerationId(config: string): string;
  /** How the fencing process finds a guest: by `process.json` in its folder, by libvirt's pid files, or by asking Xen. */
  fencing: "process" | "libvirt" | "xen";
  /** How the QEMU guest agent is reached: by a socket in the VM's folder, or through libvirt. */
  agent: "socket" | "libvirt" | undefined;
  /**
   * How a test boot (`sojourn try`) starts its guest. `adapter` means `Hypervisor.start`, with an id that belongs to no
   * registered VM.
   */
  trial: "adapter" | "libvirt" | "xen";
  /**
   * The program that connects a terminal to a guest; the guest's name is added. Undefined if `Hypervisor.inspect` reports a
   * socket as `consolePath`.
   */
  consoleCommand: readonly [string, ...string[]] | undefined;
  /**
   * Where another program keeps the console's output, and how to turn that on. Undefined if it is in the VM's folder.
   * Without `path`, `Hypervisor.inspect` reports the file as `consoleLogPath`.
   */
  consoleLog: { path?(guestName: string): string; remedy: string } | undefined;
};

const unchanged = (config: string): string => config;

/** Default traits: for guests that Sojourn starts as processes, and for hypervisors unknown to this version. */
const PLAIN: KindTraits = {
  creation: "disks",
  kernelSettings: undefined,
  withoutSecrets: unchanged,
  withNewGenerationId: unchanged,
  fencing: "process",
  agent: undefined,
  trial: "adapter",
  consoleCommand: undefined,
  consoleLog: undefined,
};

const KINDS: Readonly<Record<HypervisorKind, KindTraits>> = {
  wasm: { ...PLAIN, creation: "test" },
  qemu: { ...PLAIN, kernelSettings: "qemu", agent: "socket", withNewGenerationId: withGuid },
  libvirt: {
    creation: "takeover",
    kernelSettings: undefined,
    withoutSecrets: withoutLibvirtSecrets,
    withNewGenerationId: withNewGenid,
    fencing: "libvirt",
    agent: "libvirt",
    trial: "libvirt",
    consoleCommand: ["virsh", "--connect", "qemu:///system", "console"],
    consoleLog: {
      remedy:
        "put <log file='/var/log/libvirt/qemu/NAME-console.log'/> into its <serial> with `virsh edit`, or use `sojourn console`",
    },
  },
  xen: {
    creation: "disks",
    kernelSettings: "xen",
    withoutSecrets: withoutXenSecrets,
    // xl makes a new generation ID for each boot.
    withNewGenerationId: unchanged,
    fencing: "xen",
    agent: undefined,
    trial: "xen",
    consoleCommand: ["xl", "console"],
    consoleLog: {
      path: (guestName) => `/var/log/xen/console/guest-${guestName}.log`,
      remedy: "xenconsoled keeps a console log with XENCONSOLED_TRACE=guest",
    },
  },
};

export function traitsOf(kind: string): KindTraits {
  return Object.hasOwn(KINDS, kind) ? KINDS[kind as HypervisorKind] : PLAIN;
}

/** Removes the screen's password. */
function withoutXenSecrets(config: string): string {
  const settings: unknown = config.trim() === "" ? undefined : JSON.parse(config);
  if (!isRecord(settings) || !isRecord(settings.options) || !("vncpasswd" in settings.options)) return config;
  const { vncpasswd: _password, ...options } = settings.options;
  return JSON.stringify({ ...settings, options });
}

/** Removes the TPM's keys and the screens' passwords. */
function withoutLibvirtSecrets(config: string): string {
  const { state: _state, ...rest } = JSON.parse(config) as Record<string, unknown>;
  return JSON.stringify(rest, (_, value) =>
    typeof value === "string" ? value.replaceAll(/ passwd='[^']*'/g, "") : value,
  );
}
