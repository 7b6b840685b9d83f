/**
 * Reads a VM from xl's configuration file, for `create`. What xl ignores is left out, with a note. A setting that
 * Sojourn cannot take to another host is refused with its line and a remedy; otherwise the user would learn too late
 * that the VM lacks something.
 */

import { basename } from "node:path";
import type { z } from "zod";
import { toType } from "../../../protocol/command-text.ts";
import { parseSize } from "../../system/sizes.ts";
import { allowedValues } from "../allowed-values.ts";
import { KernelName } from "../settings.ts";
import type { XenConfig } from "./config.ts";
import { XenOptions } from "./options.ts";
import { isKnownXen, isTooNew } from "./xen-versions.ts";
import { refusedByHosts, refusedName, type XlImportProblem } from "./xl-check.ts";
import { parseXlDisk, type XlDisk, XlRefusal } from "./xl-disk.ts";
import { LEFT_OUT, NEVER_READ, REFUSED, treatmentOf } from "./xl-settings.ts";
import { parseXlSyntax, type XlSetting, XlSyntaxError, type XlValue } from "./xl-syntax.ts";
import { parseXlVif, type XlDefaults } from "./xl-vif.ts";

export type XlImport = {
  name: string;
  memoryBytes: number;
  vbds: { name: string; path: string }[];
  config: z.input<typeof XenConfig>;
  /** Differences from the file, as text for users. */
  notes: string[];
};

/** How a PV guest is converted: `pvh` boots its kernel directly as PVH, `pvshim` boots it inside a small nested Xen. */
export type PvWay = "pvh" | "pvshim";

export type XlImportOptions = {
  defaults?: XlDefaults;
  type?: PvWay;
  /** The VM's name here, if it is not the one in the file. */
  name?: string;
  /** The path of the file, for remedies. */
  file?: string;
  /** The Xen version that ran the VM. If it is undefined, we cannot assume that xl ignored unknown settings. */
  xen?: string | undefined;
  /** The addresses of the running guest's network cards, for those that have none in the file. */
  macs?: readonly string[];
};

export class XlImportError extends Error {
  override readonly name = "XlImportError";
  readonly problems: readonly XlImportProblem[];

  constructor(problems: readonly XlImportProblem[]) {
    super(problems.map(({ line, reason }) => `line ${line}: ${reason}`).join("; "));
    this.problems = problems;
  }
}

const MIB = 1 << 20;
const TSC_MODES = ["default", "always_emulate", "native"] as const;
/** Kernels that read a guest's own GRUB menu: those in `PV_GRUBS` are for PV guests, and `PVH_GRUB` is for PVH guests. */
const PV_GRUBS = new Set(["grub-x86_64-xen.bin", "grub-i386-xen.bin"]);
const PVH_GRUB = "grub-i386-xen_pvh.bin";
const LOOPBACK = new Set(["127.0.0.1", "localhost", "::1", ""]);

type Draft = XlImport & {
  /** Paths in the file; empty if it has none. */
  kernel: string;
  ramdisk: string;
  root: string;
  extra: string;
  maxmemBytes: number | undefined;
  disks: XlDisk[];
  /** Names in the file that xl does not know as settings. */
  unread: string[];
  defaults: XlDefaults;
  xen: string | undefined;
  macs: readonly string[];
};
type Taker = (value: XlValue, draft: Draft) => void;

/** The import function for each xl setting. Most omit default values. */
const TAKERS: Record<string, Taker> = {
  name: (value, draft) => {
    draft.name = textOf(value);
  },
  uuid: (value, draft) => {
    draft.config.uuid = textOf(value).toLowerCase();
  },
  type: (value, draft) => {
    draft.config.type = oneOf(value, ["pv", "pvh", "hvm"]);
  },
  builder: (value, draft) => {
    draft.config.type = oneOf(value, ["hvm", "linux", "generic"]) === "hvm" ? "hvm" : "pv";
  },
  memory: (value, draft) => {
    draft.memoryBytes = memoryOf(value);
  },
  maxmem: (value, draft) => {
    draft.maxmemBytes = memoryOf(value);
  },
  vcpus: (value, draft) => {
    draft.config.cpus = numberOf(value);
  },
  kernel: (value, draft) => {
    // Leave out `hvmloader`. Older files of HVM guests name it as the kernel, but xl ignores that.
    if (basename(textOf(value)) !== "hvmloader") draft.kernel = textOf(value);
  },
  ramdisk: (value, draft) => {
    draft.ramdisk = textOf(value);
  },
  root: (value, draft) => {
    draft.root = `root=${textOf(value)}`;
  },
  extra: (value, draft) => {
    draft.extra = textOf(value);
  },
  cmdline: (value, draft) => {
    draft.config.append = textOf(value);
  },
  bootloader: (value, draft) => {
    const name = basename(textOf(value));
    if (name !== "pygrub")
      throw new XlRefusal(
        `the boot loader ${name}`,
        "use pygrub, or set kernel to a GRUB image for PVH or PV",
      );
    draft.config.bootloader = name;
  },
  tsc_mode: (value, draft) => {
    draft.config.tscMode = TSC_MODES[Number(value)] ?? oneOf(value, TSC_MODES);
  },
  on_poweroff: (value) => {
    oneOf(value, ["destroy"], "on_poweroff");
  },
  on_soft_reset: (value) => {
    oneOf(value, ["soft-reset"], "on_soft_reset");
  },
  on_reboot: (value, draft) => {
    const action = oneOf(value, ["restart", "destroy"], "on_reboot");
    if (action === "destroy") carry(draft, "on_reboot", action);
  },
  on_watchdog: (value, draft) => {
    const action = afterFailure(value, "on_watchdog", draft);
    if (action !== "destroy") carry(draft, "on_watchdog", action);
  },
  on_crash: (value, draft) => {
    // Take over only `restart`. In all other cases a crashed VM is kept, so that its state can be examined.
    if (afterFailure(value, "on_crash", draft) === "restart") carry(draft, "on_crash", "restart");
  },
  vnclisten: (value, draft) => {
    const address = textOf(value);
    carry(draft, "vnclisten", "127.0.0.1");
    if (!LOOPBACK.has(address.replace(/:\d+$/, "")))
      draft.notes.push(`its screen listens on 127.0.0.1 and not on ${address}, whichever host it is on`);
  },
  vncunused: (_value, draft) => {
    // Let xl choose a free VNC display: on another host, another VM may have the present one.
    carry(draft, "vncunused", 1);
  },
  vncpasswd: (value, draft) => {
    // xl takes the digits of a number as they are written, and our parser has lost its leading zeroes.
    if (typeof value !== "string")
      throw new XlRefusal("vncpasswd is not a string", "put the value into quotes");
    if (value !== "" && !carry(draft, "vncpasswd", value))
      throw new XlRefusal("vncpasswd is too long, or has control characters", "choose another password");
  },
  vfb: (value, draft) => {
    // Do not quote the value, which may contain a password.
    if (typeof value !== "object" || value.some((each) => typeof each !== "string"))
      throw new XlRefusal("vfb is not a list of strings", 'write it as vfb = [ "vnc=1" ]');
    const [first, ...others] = listOf(value);
    if (others.length > 0)
      throw new XlRefusal("more than one screen is not supported", "keep only the first entry of vfb");
    if (first !== undefined) takeScreen(textOf(first), draft);
  },
  disk: (value, draft) => {
    for (const disk of listOf(value).map(textOf).map(parseXlDisk)) {
      if (draft.disks.some(({ vdev }) => vdev === disk.vdev))
        throw new XlRefusal(`two disks are called ${disk.vdev}`, "give each a vdev of its own");
      draft.disks.push(disk);
    }
  },
  vif: (value, draft) => {
    const vifs = listOf(value).map((each, index) => parseXlVif(textOf(each), draft, draft.macs[index]));
    const isInOrder = vifs.every(({ devid }, index) => (devid ?? index) === index);
    draft.config.vifs = isInOrder ? vifs.map(({ devid: _devid, ...vif }) => vif) : vifs;
  },
};

/** Reads a VM from the text of xl's file. Throws `XlImportError` with everything that cannot be taken over. */
export function importXl(text: string, options: XlImportOptions = {}): XlImport {
  const { defaults = {}, type: way, file = "FILE" } = options;
  const draft: Draft = {
    name: "",
    memoryBytes: 0,
    vbds: [],
    config: {},
    notes: [],
    unread: [],
    defaults,
    xen: options.xen,
    macs: options.macs ?? [],
    kernel: "",
    ramdisk: "",
    root: "",
    extra: "",
    maxmemBytes: undefined,
    disks: [],
  };
  const problems: XlImportProblem[] = [];
  const settings = readSettings(text);
  for (const setting of settings) {
    try {
      take(setting, draft);
    } catch (error) {
      if (!(error instanceof XlRefusal)) throw error;
      problems.push({ line: setting.line, reason: error.message, remedy: error.remedy });
    }
  }
  // xl's default type differs from ours.
  draft.config.type ??= "pv";
  problems.push(...missing(draft, settings, { way, isDiskRefused: problems.some(isOf("disk", settings)) }));
  const line = settings.find(({ key }) => key === "name")?.line ?? 1;
  problems.push(...refusedName(options.name ?? draft.name, { file, line }));
  refuse(problems);
  if (draft.unread.length > 0)
    draft.notes.push(`left out, because xl does not read them: ${draft.unread.join(", ")}`);
  takeDisks(draft);
  takeCdroms(draft, options.name ?? draft.name);
  takeKernel(draft);
  takePv(draft, way);
  const { name, memoryBytes, vbds, notes, root, extra, maxmemBytes = 0 } = draft;
  if (maxmemBytes > memoryBytes) carry(draft, "maxmem", maxmemBytes / MIB);
  const append = draft.config.append ?? [root, extra].filter((part) => part !== "").join(" ");
  const config = { ...draft.config, ...(append !== "" && { append }) };
  refuse(refusedByHosts({ config, memoryBytes }, settings));
  return { name, memoryBytes, vbds, notes, config };
}

function refuse(problems: readonly XlImportProblem[]): void {
  if (problems.length > 0) throw new XlImportError(problems.toSorted((a, b) => a.line - b.line));
}

function readSettings(text: string): XlSetting[] {
  try {
    return parseXlSyntax(text);
  } catch (error) {
    if (!(error instanceof XlSyntaxError)) throw error;
    const remedy = "`xl -N create FILE` shows how xl reads the file";
    throw new XlImportError([{ line: error.line, reason: error.message, remedy }]);
  }
}

function take({ key, value }: XlSetting, draft: Draft): void {
  const taker = entryOf(TAKERS, key);
  if (taker !== undefined) {
    taker(value, draft);
    return;
  }
  const isOption = Object.hasOwn(XenOptions.shape, key);
  const treatment = treatmentOf(key);
  const isUnknown = treatment === "unread" && !isOption;
  if (isUnknown && !NEVER_READ.has(key) && !isKnownXen(draft.xen))
    throw new XlRefusal(
      `${key}: Sojourn does not know this setting, and this host's xl may obey it`,
      "put a # before it if the VM runs without it",
    );
  if (isUnknown || isTooNew(key, draft.xen)) {
    if (!isOff(value)) draft.unread.push(key);
    return;
  }
  if (isOption && carry(draft, key as keyof typeof XenOptions.shape, value)) return;
  // A setting that is switched off is no obstacle.
  if (isOff(value)) return;
  if (treatment === "left-out") draft.notes.push(`${key} is left out: ${LEFT_OUT[key]}`);
  if (treatment === "left-out" || treatment === "idle") return;
  const [reason, remedy] = entryOf(REFUSED, key) ?? [
    isOption ? `${JSON.stringify(value)} is not a supported value` : "not a supported setting",
    `${isOption ? `write ${allowedValues(XenOptions.shape[key as keyof typeof XenOptions.shape])}, or ` : ""}take it out if the VM runs without it; \`xl.cfg(5)\` says what it does`,
  ];
  throw new XlRefusal(`${key}: ${reason}`, remedy);
}

/** Copies an xl setting into the VM's `options` under the same name. Returns false if the value is not allowed. */
function carry({ config }: Draft, key: keyof typeof XenOptions.shape, value: unknown): boolean {
  const option = XenOptions.shape[key];
  const only = Array.isArray(value) && value.length === 1 ? value[0] : value;
  const forms = [value, only, typeof only === "string" ? only.toLowerCase() : only];
  // xl also accepts a number in quotes.
  if (typeof only === "string" && /^-?\d+$/.test(only)) forms.push(Number(only));
  // xl also accepts a number where it expects text, even in a list.
  if (typeof only === "number") forms.push(String(only));
  if (Array.isArray(value)) forms.push(value.map(String));
  const parsed = forms.map((form) => option.safeParse(form)).find(({ success }) => success);
  if (parsed === undefined) return false;
  config.options = { ...config.options, [key]: parsed.data };
  return true;
}

const AFTER_FAILURE = {
  destroy: "destroy",
  restart: "restart",
  preserve: "preserve",
  "rename-restart": "restart",
  "coredump-restart": "restart",
  "coredump-destroy": "destroy",
} as const;

/**
 * Maps xl's action for a failed VM to one of the three that Sojourn supports. Picks the closest one, and adds a note
 * for the user if needed.
 */
function afterFailure(value: XlValue, key: string, { notes }: Draft): "destroy" | "restart" | "preserve" {
  const wanted = oneOf(value, Object.keys(AFTER_FAILURE) as (keyof typeof AFTER_FAILURE)[], key);
  const action = AFTER_FAILURE[wanted];
  if (action === "restart" && wanted !== "restart")
    notes.push(`${key} = "restart" takes the place of "${wanted}": nothing is kept of the failed VM`);
  return action;
}

/** Takes over the settings for the screen of a PV guest, such as `vnc=1, keymap=de`. */
function takeScreen(text: string, draft: Draft): void {
  carry(draft, "vnc", 1);
  for (const field of text.split(",")) {
    const [, key = "", rest = ""] = /^\s*(\w*)\s*=?(.*)$/s.exec(field) ?? [];
    // A password may have blanks at its ends.
    const value = key === "vncpasswd" ? rest : rest.trim();
    // Ignore `type=vnc`, which only older files contain.
    if (key === "" || key === "type") continue;
    if (/^(?:vnc\w*|sdl|keymap)$/.test(key)) take({ key, value, line: 0 }, draft);
  }
}

function takeDisks(draft: Draft): void {
  const { config, notes, vbds } = draft;
  const disks = draft.disks.filter(({ isCdrom }) => !isCdrom);
  vbds.push(...disks.map(({ vdev, path }) => ({ name: vdev, path })));
  config.vdevs = namesOf(disks);
  const readOnly = namesOf(disks.filter(({ isReadOnly }) => isReadOnly));
  if (readOnly.length > 0) config.readOnly = readOnly;
  const noDiscard = namesOf(disks.filter(({ keepsSpace }) => keepsSpace));
  if (noDiscard.length > 0) config.noDiscard = noDiscard;
  const qdisks = namesOf(disks.filter(({ isQdisk }) => isQdisk));
  if (qdisks.length > 0 && qdisks.length === disks.length && config.type !== "hvm") config.backend = "qdisk";
  else if (qdisks.length > 0)
    notes.push(`${qdisks.join(", ")}: served by the kernel from now on, and not by QEMU as a qdisk`);
}

/** `name`: the name that the VM boots under. */
function takeCdroms({ disks, config, notes }: Draft, name: string): void {
  const cdroms = disks.filter(({ isCdrom }) => isCdrom);
  if (cdroms.length === 0) return;
  if (config.type !== "hvm") {
    notes.push(
      `left out: ${namesOf(cdroms).join(", ")}, because only HVM guests have CD-ROM drives that can migrate`,
    );
    return;
  }
  config.cdroms = cdroms.map(({ vdev, path }) => {
    const image = path.startsWith("/dev/") ? undefined : KernelName.safeParse(basename(path)).data;
    if (path !== "") {
      const where = image === undefined ? "" : ` while the folder of kernels has no ${image}`;
      notes.push(
        `the CD-ROM drive ${vdev} is empty${where}; ${toType`xl cd-insert ${name} ${vdev} ${path}`} fills it`,
      );
    }
    return { vdev, ...(image !== undefined && { image }) };
  });
}

/**
 * Debian's Xen cannot migrate a running PV guest. If the user has chosen another type for the VM (`way`), changes the VM
 * to that type. Otherwise adds a note that tells the user of this possibility.
 */
function takePv(draft: Draft, way: PvWay | undefined): void {
  const { config, notes } = draft;
  if (config.type !== "pv") return;
  if (way === undefined) {
    notes.push(
      "it is a PV guest, which Debian's Xen cannot move while it runs: with `--type pvshim`, `create` makes it one that can move",
    );
    return;
  }
  config.type = "pvh";
  if (way === "pvshim") carry(draft, "pvshim", 1);
  else if (PV_GRUBS.has(config.kernel ?? "")) {
    notes.push(`its kernel is ${PVH_GRUB}, because ${config.kernel} is for PV guests`);
    config.kernel = PVH_GRUB;
  }
}

function namesOf(disks: readonly XlDisk[]): string[] {
  return disks.map(({ vdev }) => vdev);
}

/**
 * Returns the table's entry for this key. Ignores properties that every object inherits, because a setting in the
 * file could have such a name, for example `toString`.
 */
function entryOf<T>(table: Record<string, T>, key: string): T | undefined {
  return Object.hasOwn(table, key) ? table[key] : undefined;
}

function missing(
  { name, memoryBytes, maxmemBytes, disks, config }: Draft,
  settings: readonly XlSetting[],
  { way, isDiskRefused }: { way: PvWay | undefined; isDiskRefused: boolean },
): XlImportProblem[] {
  const lineOf = (key: string): number => settings.find((each) => each.key === key)?.line ?? 1;
  const problems: XlImportProblem[] = [];
  const has = (key: string): boolean => settings.some((each) => each.key === key);
  if (name === "" && !has("name"))
    problems.push({ line: 1, reason: "it has no name", remedy: 'name = "web"' });
  if (memoryBytes === 0 && !has("memory"))
    problems.push({ line: 1, reason: "it has no memory", remedy: "memory = 1024" });
  if (!isDiskRefused && disks.every(({ isCdrom }) => isCdrom))
    problems.push({
      line: lineOf("disk"),
      reason: "it has no disk",
      remedy: "disk = [ '/dev/vg/web,raw,xvda,rw' ]",
    });
  if (maxmemBytes !== undefined && maxmemBytes < memoryBytes)
    problems.push({ line: lineOf("maxmem"), reason: "maxmem is less than memory", remedy: "raise maxmem" });
  if (config.type !== "hvm" && !["kernel", "bootloader"].some(has)) {
    const remedy = 'kernel = "…", bootloader = "pygrub", or type = "hvm"';
    problems.push({ line: 1, reason: "it has no kernel or boot loader", remedy });
  }
  if (way !== undefined && config.type !== "pv") {
    const reason = `--type is for PV guests, and this is an ${config.type?.toUpperCase()} guest, which moves as it is`;
    problems.push({ line: lineOf("type"), reason, remedy: "leave out --type" });
  }
  return problems;
}

function isOf(key: string, settings: readonly XlSetting[]): (problem: XlImportProblem) => boolean {
  const line = settings.find((each) => each.key === key)?.line;
  return (problem) => problem.line === line;
}

function kernelOf(path: string, { notes }: Draft): string {
  const name = basename(path);
  notes.push(`${path} is taken from the host's folder of kernels, as ${name}, and travels with the VM`);
  return name;
}

/** Takes over the VM's kernel and initial ramdisk. A ramdisk without a kernel is left out. */
function takeKernel(draft: Draft): void {
  const { kernel, ramdisk, config, notes } = draft;
  if (kernel === "") return;
  if (config.bootloader !== undefined && config.type !== "hvm") {
    // xl gives the path to pygrub, which looks for it on the guest's disk and not on this host.
    notes.push(
      `kernel = "${kernel}" is left out: pygrub boots what the GRUB menu on the VM's first disk says`,
    );
    return;
  }
  config.kernel = kernelOf(kernel, draft);
  if (ramdisk !== "") config.initrd = kernelOf(ramdisk, draft);
}

function textOf(value: XlValue): string {
  if (typeof value === "string") return value;
  throw new XlRefusal(`${JSON.stringify(value)} is not a string`, "put the value into quotes");
}

function numberOf(value: XlValue): number {
  const number = typeof value === "string" && /^\d+$/.test(value) ? Number(value) : value;
  if (typeof number === "number" && Number.isSafeInteger(number) && number > 0) return number;
  throw new XlRefusal(`${JSON.stringify(value)} is not a number`, "write a whole number of at least 1");
}

/** More MiB than any host has: the file's author probably meant bytes or KiB. */
const MEMORY_MIB_MAX = 1 << 24;

function memoryOf(value: XlValue): number {
  // Here MB means MiB, because xl counts in these.
  const text = typeof value === "string" && /[a-z]/i.test(value) ? value.replace(/([kmgt])b$/i, "$1iB") : "";
  const sizeBytes = parseSize(text);
  if (sizeBytes !== undefined)
    throw new XlRefusal(`"${value}" is not a number of MiB`, `write ${Math.ceil(sizeBytes / MIB)} instead`);
  const count = numberOf(value);
  if (count < MEMORY_MIB_MAX) return count * MIB;
  throw new XlRefusal(`${count} MiB are more than any host has`, "write the memory in MiB: 1024 is 1 GiB");
}

function listOf(value: XlValue): readonly XlValue[] {
  if (typeof value === "object") return value;
  throw new XlRefusal(`${JSON.stringify(value)} is not a list`, "put the value into brackets");
}

function isOff(value: XlValue): boolean {
  // An empty text and an empty list count as zero.
  return Number(value) === 0;
}

function oneOf<const T extends string>(value: XlValue, allowed: readonly T[], key = ""): T {
  const found = allowed.find((each) => each === String(value).toLowerCase());
  if (found !== undefined) return found;
  const what = key === "" ? JSON.stringify(value) : `${key} = ${JSON.stringify(value)}`;
  throw new XlRefusal(`${what} is not supported`, `${allowed.join(", ")}`);
}
