/** `sojourn doctor` for the host's hypervisors. */

import { constants } from "node:fs";
import { access, readFile } from "node:fs/promises";
import { toType } from "../../../protocol/command-text.ts";
import type { NodeConfig } from "../../config/config.ts";
import { HypervisorError } from "../../hypervisors/errors.ts";
import type { HypervisorKind } from "../../hypervisors/hypervisor.ts";
import { libbpf } from "../../hypervisors/kernel/libbpf.ts";
import { hasLibvirt } from "../../hypervisors/libvirt/elsewhere.ts";
import { canLimitQemu } from "../../hypervisors/qemu/limits.ts";
import { type Sandboxing, sandboxingOf } from "../../hypervisors/qemu/sandbox.ts";
import {
  isOlder,
  QEMU_EMULATING_MIN,
  QEMU_MIN,
  textOf,
  versionIn,
  whyTooOld,
} from "../../hypervisors/qemu/version.ts";
import { XEN_CAPABILITIES, xenRole } from "../../hypervisors/xen/dom0.ts";
import { installCommand, OS_RELEASE } from "../../system/package-manager.ts";
import { type Finding, type Run, run } from "./finding.ts";

/** The oldest QEMU that `npm run testnet -- kvm` runs, that of Debian 12. */
const QEMU_TESTED_MIN = { major: 7, minor: 2 };

/** The system files that the checks read. Tests replace them by files of their own. */
export type SystemPaths = {
  kvm: string;
  cpuinfo: string;
  xenCapabilities: string;
  modules: string;
  osRelease: string;
};

export const SYSTEM_PATHS: SystemPaths = {
  kvm: "/dev/kvm",
  cpuinfo: "/proc/cpuinfo",
  xenCapabilities: XEN_CAPABILITIES,
  modules: "/",
  osRelease: OS_RELEASE,
};

type Deps = { run: Run; paths: SystemPaths };

export async function examineHypervisors(
  { qemu, xen }: Pick<NodeConfig, "qemu" | "xen">,
  deps: Deps,
): Promise<Finding[]> {
  const kvm = await examineKvm(deps);
  const ofQemu = await examineQemu(qemu, { ...deps, isKvmUsable: kvm.state === "ok" });
  return [
    { what: "WebAssembly", state: "ok", found: "VMs of kind wasm, on any host" },
    ofQemu,
    ...(ofQemu.state === "missing" ? [] : [await examineSandbox(qemu)]),
    kvm,
    await examineQemuImg(deps),
    await examineXen(xen.xl, deps),
    ...(await examineXenQemu(deps)),
    ...(await Promise.all(
      MODULES.map(({ name, use }) => examineModule(name, { use, root: deps.paths.modules })),
    )),
    await examineTracker({ root: deps.paths.modules }),
  ];
}

/**
 * Returns the kinds of VMs that this host can run. `wasm` is the built-in test guest; the others are real hypervisors.
 */
export async function usableKinds(
  { qemu }: Pick<NodeConfig, "qemu">,
  deps: Deps = { run, paths: SYSTEM_PATHS },
): Promise<string[]> {
  const kvm = await examineKvm(deps);
  const isKvmUsable = kvm.state !== "missing";
  // Only QEMU's state is needed here. So `install` does nothing: asking apt how to install QEMU takes a while.
  const { state } = await examineQemu(qemu, { ...deps, isKvmUsable, install: async () => "" });
  const isUsable: Record<HypervisorKind, boolean> = {
    libvirt: hasLibvirt(),
    qemu: state !== "missing",
    wasm: true,
    xen: xenRole(deps.paths.xenCapabilities) === "dom0",
  };
  return Object.entries(isUsable).flatMap(([kind, isOne]) => (isOne ? [kind] : []));
}

/** `install` returns the remedy if QEMU is missing or too old. */
export async function examineQemu(
  { executable, acceleration }: Pick<NodeConfig["qemu"], "executable" | "acceleration">,
  {
    run,
    isKvmUsable,
    install = () => howToInstallQemu(run, SYSTEM_PATHS.osRelease, { isEmulating: acceleration !== "kvm" }),
  }: Pick<Deps, "run"> & { isKvmUsable: boolean; install?: () => Promise<string> },
): Promise<Finding> {
  const what = "QEMU";
  const said = await run(executable, ["--version"]);
  const version = versionIn(said);
  if (version === undefined) {
    return {
      what,
      state: "missing",
      found: `${executable} cannot be run`,
      costs: "QEMU VMs cannot run here",
      remedy: await install(),
    };
  }
  const name = /version (\d+\.\d+\S*)/.exec(said ?? "")?.[1];
  const found = `${name} (${executable}), qemu.acceleration is ${acceleration}`;
  const tooOld = whyTooOld(version, { isEmulating: acceleration !== "kvm" });
  if (tooOld !== undefined) {
    const costs = `QEMU VMs cannot run here: ${tooOld}`;
    return { what, state: "missing", found, costs, remedy: await install() };
  }
  if (acceleration === "kvm") {
    if (isKvmUsable && isOlder(version, QEMU_TESTED_MIN)) {
      const costs = "migration is untested with QEMU versions before 7.2";
      return {
        what,
        state: "limited",
        found,
        costs,
        remedy: "test the migration with an unimportant VM first",
      };
    }
    if (isKvmUsable) return { what, state: "ok", found };
    const costs = "QEMU VMs cannot start without KVM";
    const remedy = 'follow the remedy in the KVM line of this report, or set qemu.acceleration to "tcg"';
    return { what, state: "missing", found, costs, remedy };
  }
  const costs = "guests run many times slower than on a processor with virtualization";
  const remedy = isKvmUsable
    ? 'KVM works here: set "acceleration": "kvm"'
    : "follow the remedy in the KVM line of this report";
  return { what, state: "limited", found, costs, remedy };
}

export async function examineKvm({ paths }: Pick<Deps, "paths">): Promise<Finding> {
  const what = "KVM";
  const costs = "QEMU runs guests by emulation, many times slower";
  const reason = await access(paths.kvm, constants.R_OK | constants.W_OK).then(
    () => undefined,
    ({ code }: NodeJS.ErrnoException) => code,
  );
  if (reason === "EACCES") {
    const remedy = "add the daemon's user to the group kvm, and restart the daemon";
    return { what, state: "missing", found: `${paths.kvm} may not be opened by this user`, costs, remedy };
  }
  if (reason !== undefined) {
    const remedy =
      "switch virtualization on in the firmware, or nested virtualization where this host is a guest; modprobe kvm_intel or kvm_amd";
    return { what, state: "missing", found: `there is no ${paths.kvm}`, costs, remedy };
  }
  const cpuinfo = await readFile(paths.cpuinfo, "utf8").catch(() => "");
  if (/^flags\s*:.*\b(?:vmx|svm)\b/m.test(cpuinfo) || !/^flags\s*:/m.test(cpuinfo)) {
    return { what, state: "ok", found: `${paths.kvm} can be used` };
  }
  return {
    what,
    state: "limited",
    found: `${paths.kvm} is there, and the processor has neither vmx nor svm (a software KVM such as PVM)`,
    costs: "guests with a standard distribution kernel do not boot under it",
    remedy: 'set qemu.acceleration to "tcg" unless your guests are known to run',
  };
}

async function examineQemuImg({ run }: Pick<Deps, "run">): Promise<Finding> {
  const what = "qemu-img";
  const version = /version (\S+)/.exec((await run("qemu-img", ["--version"])) ?? "")?.[1];
  if (version !== undefined) return { what, state: "ok", found: version };
  return {
    what,
    state: "limited",
    found: "none",
    costs: "images that are not raw cannot be taken over (`create --image FILE --flatten`)",
    remedy: installCommand(["qemu-utils"]),
  };
}

export async function examineXen(xl: string, { run, paths }: Deps): Promise<Finding> {
  const what = "Xen";
  const role = xenRole(paths.xenCapabilities);
  const costs = "Xen VMs cannot run here";
  if (role !== "dom0") {
    const found =
      role === undefined ? "this host does not run on Xen" : "this is a guest of Xen, not its dom0";
    const remedy = `to run Xen VMs here: ${installCommand(["xen-system-amd64"], paths.osRelease)}, and reboot`;
    return { what, state: "missing", found, costs, remedy };
  }
  const info = await run(xl, ["info"]);
  if (info === undefined) {
    const remedy =
      "run the daemon as root in dom0, with xen-utils installed; or name the command with xen.xl";
    return { what, state: "missing", found: `dom0, and ${toType`${xl} info`} fails`, costs, remedy };
  }
  const field = (name: string): string =>
    new RegExp(`^${name}\\s*:\\s*(.*)$`, "m").exec(info)?.[1]?.trim() ?? "?";
  const found = `dom0 of Xen ${field("xen_version")}, ${field("free_memory")} MiB free, ${field("virt_caps")}`;
  return {
    what,
    state: "limited",
    found,
    costs: "tested only on nested Xen hosts",
    remedy: "testnet/hosts/xen/README.md",
  };
}

/** Where the QEMU that xl starts may be: in Debian, and in Xen's own build. */
const XEN_QEMUS = [
  "/usr/libexec/xen-qemu-system-i386",
  "/usr/lib/xen/bin/qemu-system-i386",
  "/usr/libexec/xen/bin/qemu-system-i386",
];

/**
 * Checks the QEMU that Xen starts for some of its VMs. Returns nothing unless this system is Xen's dom0, which controls
 * the host.
 */
export async function examineXenQemu({ run, paths }: Deps): Promise<Finding[]> {
  if (xenRole(paths.xenCapabilities) !== "dom0") return [];
  const what = "Xen's QEMU";
  for (const path of XEN_QEMUS) {
    const version = /version (\S+)/.exec((await run(path, ["--version"])) ?? "")?.[1];
    if (version !== undefined) return [{ what, state: "ok", found: `${version} (${path})` }];
  }
  const costs = "HVM guests, and guests with qdisk disks, cannot run here";
  return [{ what, state: "missing", found: "none", costs, remedy: installCommand(["qemu-system-xen"]) }];
}

const MODULES = [
  { name: "nbd", use: "the disks of Xen VMs cannot be served during a migration" },
  { name: "dm_mod", use: "the disks of a running Xen VM cannot be switched for a migration" },
] as const;

/** The first kernel with `bpf_loop`, a function that the tracker of guests' writes needs. */
const TRACKER_KERNEL_MIN = { major: 5, minor: 17 } as const;

/**
 * Whether the kernel can track a Xen VM's writes. If it cannot, the VM's disks go through the daemon all the time, and
 * not only during migrations.
 */
export async function examineTracker({
  root,
  library = libbpf,
}: {
  root: string;
  library?: () => unknown;
}): Promise<Finding> {
  const what = "write tracking";
  const costs =
    "Xen VMs' disk I/O goes through the daemon also between migrations: slower, and a guest's I/O waits while the daemon restarts";
  const release = (await readFile(`${root}proc/sys/kernel/osrelease`, "utf8").catch(() => "")).trim();
  const [major = 0, minor = 0] = release.split(".").map((part) => Number.parseInt(part, 10));
  const least = TRACKER_KERNEL_MIN;
  if (major < least.major || (major === least.major && minor < least.minor)) {
    const remedy = `install kernel ${least.major}.${least.minor} or newer`;
    return { what, state: "limited", found: `kernel ${release} is too old`, costs, remedy };
  }
  const hasTypes = await access(`${root}sys/kernel/btf/vmlinux`).then(
    () => true,
    () => false,
  );
  if (!hasTypes) {
    const found = `kernel ${release} has no BTF type information`;
    return { what, state: "limited", found, costs, remedy: "install a kernel with CONFIG_DEBUG_INFO_BTF" };
  }
  try {
    library();
  } catch {
    return { what, state: "limited", found: "no libbpf.so.1", costs, remedy: installCommand(["libbpf1"]) };
  }
  return { what, state: "ok", found: `by kernel ${release}, with eBPF` };
}

/** Checks a kernel module. The result is good if the module is loaded, is built into the kernel, or can be loaded. */
async function examineModule(name: string, { use, root }: { use: string; root: string }): Promise<Finding> {
  const what = `module ${name}`;
  const has = (path: string): Promise<boolean> =>
    access(path).then(
      () => true,
      () => false,
    );
  if (await has(`${root}sys/module/${name}`)) return { what, state: "ok", found: "in the kernel" };
  const release = (await readFile(`${root}proc/sys/kernel/osrelease`, "utf8").catch(() => "")).trim();
  const file = name.replace("_", "[-_]");
  for (const list of ["modules.dep", "modules.builtin"]) {
    const text = await readFile(`${root}lib/modules/${release}/${list}`, "utf8").catch(() => "");
    if (new RegExp(`/${file}\\.ko`, "m").test(text)) {
      return { what, state: "ok", found: `there, loaded when it is needed (${list})` };
    }
  }
  const remedy = "to run Xen VMs on block devices, install a kernel with this module";
  return {
    what,
    state: "missing",
    found: `kernel ${release} lacks this module`,
    costs: `without it: ${use}`,
    remedy,
  };
}

const PACKAGE = "qemu-system-x86";
const OTHERWISE = "name another with qemu.executable in config.json";
/** Releases of Debian whose own QEMU is too old without KVM, and whose backports have a newer one. */
const WITH_BACKPORTS = ["bookworm"];

/** Says how to install a QEMU that is new enough. Some Debian releases ship one that is too old for use without KVM. */
export async function howToInstallQemu(
  run: Run,
  osReleasePath: string,
  { isEmulating }: { isEmulating: boolean },
): Promise<string> {
  const release = await readFile(osReleasePath, "utf8").catch(() => "");
  const policy = (await run("apt-cache", ["policy", PACKAGE])) ?? "";
  const least = isEmulating ? QEMU_EMULATING_MIN : QEMU_MIN;
  const needed = `QEMU ${textOf(least)} or newer${isEmulating ? " without KVM" : ""}`;
  const [, major, minor] = /Candidate: (?:\d+:)?(\d+)\.(\d+)/.exec(policy) ?? [];
  const own = major === undefined ? undefined : { major: Number(major), minor: Number(minor) };
  const [, codename = ""] = /^VERSION_CODENAME=(\w+)/m.exec(release) ?? [];
  if (isEmulating && /^ID=debian$/m.test(release) && WITH_BACKPORTS.includes(codename)) {
    const suite = `${codename}-backports`;
    const source = `deb http://deb.debian.org/debian ${suite} main`;
    const add = toType`echo ${source} > /etc/apt/sources.list.d/backports.list`;
    const steps = policy.includes(suite) ? [] : [add, "`apt-get update`"];
    return `${needed}: ${[...steps, toType`apt-get install -t ${suite} ${PACKAGE}`].join(", ")}; or ${OTHERWISE}`;
  }
  if (own !== undefined && isOlder(own, least))
    return `${needed}, and this distribution ships ${textOf(own)}; ${OTHERWISE}`;
  return `${needed}: \`${installCommand([PACKAGE], osReleasePath)}\`; or ${OTHERWISE}`;
}

type Options = Pick<NodeConfig["qemu"], "executable" | "user">;

/**
 * `sojourn doctor` for the protection against guests: what could a guest that has broken out of its QEMU reach on
 * this host, besides its own disks and network?
 */
export async function examineSandbox(
  qemu: Options,
  ask: (options: Options) => Promise<Sandboxing> = sandboxingOf,
): Promise<Finding> {
  const what = "QEMU's sandbox";
  let sandboxing: Sandboxing;
  try {
    sandboxing = await ask(qemu);
  } catch (error) {
    const hasReason = error instanceof HypervisorError && "reason" in error.detail;
    const found = hasReason ? error.detail.reason : String(error);
    const remedy = "correct qemu.user in config.json";
    return { what, state: "missing", found, costs: "QEMU VMs cannot run here", remedy };
  }
  const { sandbox, lacks, remedy = "" } = sandboxing;
  if (lacks !== undefined) {
    const costs = "a guest that breaks out of QEMU has more access to this host than necessary";
    return { what, state: "limited", found: `QEMU runs without ${lacks}`, costs, remedy };
  }
  if (sandbox === undefined) return { what, state: "ok", found: "QEMU runs as the daemon's user" };
  const who = qemu.user === undefined ? "a user of its own for each VM" : `the user ${qemu.user}`;
  const limits = canLimitQemu()
    ? "and limits of memory"
    : "no memory limits: cgroups v2 does not offer them here";
  return { what, state: "ok", found: `${who}, seccomp, ${limits}` };
}
