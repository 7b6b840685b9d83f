/** Checks, before anything is copied, what this host lacks to run an arriving libvirt VM. */

import { existsSync, statSync } from "node:fs";
import { join } from "node:path";
import { z } from "zod";
import { toType } from "../../../protocol/command-text.ts";
import type { HostDifference } from "../../ipc/data-side.ts";
import { badSpec } from "../errors.ts";
import { BootRoms, romDifferences, withFixedSizes } from "../qemu/boot-roms.ts";
import { refuseUndefinable } from "./accepted-definitions.ts";
import { parseLibvirtConfig } from "./config.ts";
import { checkedCpu, type LibvirtDomain, readDomain } from "./domain-xml.ts";
import { removal } from "./drives.ts";
import type { EarlierStays } from "./earlier-stays.ts";
import type { Elsewhere } from "./elsewhere.ts";
import { checkState } from "./firmware-state.ts";
import { changesHere, emulatorHere, forOtherHosts } from "./host-parts.ts";
import { memoryLacks, processorLacks, Resources, resourcesOf } from "./host-resources.ts";
import { lacksCd } from "./layers.ts";
import type { Libvirt, MachineKind } from "./libvirt.ts";
import { isRefusal, type LibvirtError, unlessRefused } from "./libvirt-error.ts";
import { refuseNamesakes } from "./namesakes.ts";
import { runningXml, tscDifferences } from "./running-cpu.ts";
import { snapshotLacks } from "./snapshots.ts";
import { withoutTaken } from "./taken-parts.ts";
import { attributeAt, changedAt, elementsAt, parseXml, textAt, writeXml, type XmlElement } from "./xml.ts";

/** `root`: the folder under which the host's paths are looked up; `/` except in tests. */
export type CheckedHost = {
  libvirt: Libvirt;
  elsewhere: Elsewhere;
  stays: EarlierStays;
  imageFolder: string;
  root?: string;
};

/**
 * The requirements that a VM's next host must meet. With `isHostsCpu`, the guest uses its host's own CPU model, and
 * libvirt does not check whether the next host has the same features.
 */
const Needs = z.object({
  machine: z.object({ type: z.string(), emulator: z.string(), machine: z.string() }),
  cpu: z.string(),
  isHostsCpu: z.boolean(),
  /** True if the guest has all features of `cpu`, and libvirt's comparison accepts it on the guest's own host. */
  isCpuExact: z.boolean().optional(),
  roms: BootRoms.optional(),
  loader: z.object({ path: z.string(), sizeBytes: z.int() }).optional(),
  /** Nothing reads this, but a host of 0.6.0 refuses needs without it. */
  hasGenid: z.boolean(),
  /** `now` is missing for a VM that is off; `next` applies from its next start on. */
  resources: z.object({ now: Resources.optional(), next: Resources }),
});
type Needs = z.infer<typeof Needs>;

/**
 * Implements `Compatibility.tryOut`. One error lists all that this host lacks to run the VM, now or at its next start.
 */
export async function tryHere(host: CheckedHost, text: string): Promise<void> {
  const config = parseLibvirtConfig(text);
  if (config.xml === "") throw badSpec("config", "the source host did not send the VM's libvirt XML");
  if (config.state !== undefined) checkState(config.state);
  const machines = [...new Set([config.xml, config.definition])].filter((xml) => xml !== "").map(readDomain);
  await refuseNamesakes(host.libvirt, machines[0]!, host.elsewhere.oldDisksOf(config.uuid));
  const lacks = await Promise.all(machines.map((machine) => lacksFor(host, machine, text)));
  const all = new Set([...lacks.flat(), ...(await snapshotLacks(text, host.root))]);
  if (!existsSync(join(host.root ?? "/", host.imageFolder)))
    all.add(
      `the folder ${host.imageFolder} for its disks (libvirt.imageFolder in config.json names another)`,
    );
  if (all.size > 0) throw badSpec("config", `this host lacks ${[...all].join("; ")}`);
  await refuseUndefinable(host, text);
}

/** Returns the machine kind with this host's choice of emulator: libvirt executes any emulator named in a query. */
function kindHere(
  { stays, root }: CheckedHost,
  { uuid, type, arch, machine, element }: LibvirtDomain,
): MachineKind {
  const emulator = emulatorHere(element, { own: stays.definitionOf(uuid), root });
  return { type, machine, ...(arch !== "" && { arch }), ...(emulator !== undefined && { emulator }) };
}

async function lacksFor(host: CheckedHost, domain: LibvirtDomain, config: string): Promise<string[]> {
  const { libvirt, root = "/" } = host;
  const lacks = await machineLacks(host, domain);
  for (const [kind, name = ""] of domain.networks.map((network) => network.split(/:(.*)/))) {
    if (kind === "network" && !(await libvirt.isNetworkActive(name)))
      lacks.push(`libvirt's network ${name} (${toType`virsh net-start ${name}`}, if it is defined)`);
    if (kind === "bridge" && !existsSync(join(root, "sys/class/net", name))) lacks.push(`the bridge ${name}`);
    if (kind === "macvtap" && !existsSync(join(root, "sys/class/net", name)))
      lacks.push(`the interface ${name} for its macvtap card`);
  }
  for (const { attributes } of elementsAt(domain.element, "devices", "interface", "source")) {
    const { network, portgroup } = attributes;
    if (network !== undefined && portgroup !== undefined && !(await libvirt.hasPortGroup(network, portgroup)))
      lacks.push(
        `the port group ${portgroup} of libvirt's network ${network} (${toType`virsh net-edit ${network}`})`,
      );
  }
  lacks.push(...memoryLacks(resourcesOf(domain), { root }));
  for (const { attributes } of elementsAt(domain.element, "devices", "interface", "filterref")) {
    const { filter = "" } = attributes;
    if (!(await libvirt.hasNetworkFilter(filter))) lacks.push(`the network filter ${filter}`);
  }
  for (const { attributes } of elementsAt(domain.element, "devices", "interface", "target")) {
    const { dev = "" } = attributes;
    // libvirt replaces its own names, such as vnet3. Any other name would clash with this host's interface.
    if (dev !== "" && !/^(?:vnet|macvtap|macvlan)/.test(dev) && existsSync(join(root, "sys/class/net", dev)))
      lacks.push(
        `the free name ${dev} for its card's tap device (\`virsh edit\` at the source changes <target dev>)`,
      );
  }
  if (elementsAt(domain.element, "devices", "vsock").length > 0 && !existsSync(join(root, "dev/vhost-vsock")))
    lacks.push("/dev/vhost-vsock for its <vsock> (`modprobe vhost_vsock`)");
  const secret = domain.firmware.tpm?.secret ?? "";
  if (secret !== "" && !(await libvirt.hasSecret(secret)))
    lacks.push(`libvirt's secret ${secret}, which encrypts its TPM`);
  for (const medium of domain.media) {
    const { path, isDisk } = medium;
    if (!(await lacksCd(config, path, root))) continue;
    const remedy = `at the source ${removal(domain.name, medium)}`;
    lacks.push(
      isDisk
        ? `the read-only disk ${path} (${remedy})`
        : `the CD ${path} (copy it to this path, or ${remedy})`,
    );
  }
  return lacks;
}

/** Returns what this host's QEMU lacks for the VM, according to libvirt's domain capabilities. */
async function machineLacks(host: CheckedHost, domain: LibvirtDomain): Promise<string[]> {
  const { libvirt, root = "/" } = host;
  const kind = kindHere(host, domain);
  let offered: XmlElement;
  try {
    offered = parseXml(await libvirt.domainCapabilities(kind));
  } catch (error) {
    if (!isRefusal(error)) throw error;
    return [`${await whatIsMissing(libvirt, kind)} (libvirt says: ${(error as LibvirtError).text})`];
  }
  const lacks: string[] = [];
  const { loader, template, isChosen, tpm } = domain.firmware;
  const files = [loader, template].filter((path) => path !== "" && !existsSync(join(root, path)));
  if (files.length > 0)
    lacks.push(
      `the firmware ${files.join(" and ")} (install the package ovmf; if this version of it has dropped that file, copy it to this path, or choose another firmware with \`virsh edit\` and reset the VM's UEFI variables)`,
    );
  else if (isChosen && !valuesOf(offered, "firmware", "os").includes("efi"))
    lacks.push("a UEFI firmware (package ovmf)");
  if (tpm !== undefined && !valuesOf(offered, "backendModel", "devices", "tpm").includes("emulator"))
    lacks.push("swtpm for its TPM (packages swtpm and swtpm-tools)");
  for (const { attributes } of elementsAt(domain.element, "devices", "graphics")) {
    const { type = "" } = attributes;
    if (!valuesOf(offered, "type", "devices", "graphics").includes(type))
      lacks.push(`a QEMU with screens of the type ${type}`);
  }
  for (const { attributes } of elementsAt(domain.element, "devices", "video", "model")) {
    const { type = "" } = attributes;
    if (!valuesOf(offered, "modelType", "devices", "video").includes(type))
      lacks.push(`a QEMU with the video card ${type}`);
  }
  return lacks;
}

/** libvirt has one error number for an unknown machine type and for missing KVM. Retries without the type to tell. */
async function whatIsMissing(libvirt: Libvirt, { machine, ...kind }: MachineKind): Promise<string> {
  if (await canBuild(libvirt, kind)) return `the machine type ${machine}`;
  return kind.type === "kvm" ? "KVM" : `a working ${kind.emulator ?? "QEMU"}`;
}

async function canBuild(libvirt: Libvirt, kind: MachineKind): Promise<boolean> {
  return (await unlessRefused(libvirt.domainCapabilities(kind))) !== undefined;
}

/** See `Compatibility.needs`. */
export async function needsOf(
  { libvirt, root = "/" }: CheckedHost,
  uuid: string,
  { isOff = false, roms = [] }: { isOff?: boolean; roms?: BootRoms } = {},
): Promise<string> {
  const definition = await libvirt.xml(uuid, { isInactive: true });
  const xml = forOtherHosts(isOff ? definition : await runningXml(libvirt, uuid), root);
  const domain = readDomain(xml);
  const { type, emulator, machine, element, firmware } = domain;
  const next = resourcesOf(readDomain(definition));
  // A guest that boots at the next host gets the processor and the firmware of that host.
  const booting = { machine: { type, emulator, machine }, cpu: "", isHostsCpu: false, hasGenid: false };
  if (isOff) return JSON.stringify({ ...booting, resources: { next } } satisfies Needs);
  const isHostsCpu = ["host-passthrough", "maximum"].includes(attributeAt(element, "mode", "cpu"));
  const [cpu] = elementsAt(element, "cpu");
  const sizeBytes = statSync(join(root, firmware.loader), { throwIfNoEntry: false })?.size;
  const cpuXml = isHostsCpu ? await hostsCpu(libvirt, domain) : xml.slice(cpu?.start ?? 0, cpu?.end ?? 0);
  const exact = cpu?.attributes.check === "full" ? await comparableCpu(libvirt, cpuXml, domain) : undefined;
  return JSON.stringify({
    machine: { type, emulator, machine },
    cpu: exact ?? cpuXml,
    isHostsCpu,
    isCpuExact: exact !== undefined,
    roms: await withFixedSizes(roms, emulator),
    ...(firmware.loader !== "" &&
      sizeBytes !== undefined && { loader: { path: firmware.loader, sizeBytes } }),
    hasGenid: elementsAt(element, "genid").length > 0,
    resources: { now: resourcesOf(domain), next },
  } satisfies Needs);
}

/**
 * Returns the guest's processor in a form that libvirt's comparison accepts on this host; undefined if there is none.
 * That comparison knows nothing of a feature or a vendor that QEMU only emulates, so those are left out.
 */
async function comparableCpu(libvirt: Libvirt, cpu: string, kind: MachineKind): Promise<string | undefined> {
  if (await hasCpu(libvirt, cpu, kind)) return cpu;
  const withoutVendor = (xml: string): string => writeXml(changedAt(parseXml(xml), ["vendor"], () => []));
  const both = [cpu, await hostsCpu(libvirt, kind)].map(withoutVendor);
  const common = await unlessRefused(libvirt.baselineCpu(both, kind));
  return common && (await hasCpu(libvirt, common, kind)) ? withoutVendor(common) : undefined;
}

/** Describes this host's processor with all features that a guest can have. */
export async function hostsCpu(libvirt: Libvirt, kind: MachineKind): Promise<string> {
  const xml = await libvirt.domainCapabilities(kind);
  const model = elementsAt(parseXml(xml), "cpu", "mode").find((it) => it.attributes.name === "host-model");
  const parts = (model?.children ?? []).filter(({ name }) => ["model", "vendor", "feature"].includes(name));
  return `<cpu mode='custom' match='exact'>${parts.map(({ start, end }) => xml.slice(start, end)).join("")}</cpu>`;
}

/** See `Compatibility.differences`. */
export async function differencesHere(
  host: CheckedHost,
  config: string,
  text: string,
): Promise<HostDifference[]> {
  const needs = Needs.parse(JSON.parse(text));
  const domain = readDomain(parseLibvirtConfig(config).xml);
  const { uuid, firmware, element } = domain;
  const differences: HostDifference[] = [];
  const kind = { ...kindHere(host, domain), machine: needs.machine.machine };
  if (!(await hasCpu(host.libvirt, needs.cpu, kind))) {
    const isFatal = needs.isHostsCpu || needs.isCpuExact === true;
    const text = isFatal
      ? "its processor lacks features of the one that the guest uses now; set a CPU model that both hosts have (`virsh edit`), and restart the guest"
      : "its processor lacks features of the VM's CPU model, and libvirt will refuse a guest that has them";
    differences.push({ text, isFatal });
  }
  differences.push(...(await tscDifferences(host.libvirt, domain)));
  // The next lines compare a firmware that the XML names.
  const roms = (needs.roms ?? []).filter(({ file }) => file !== firmware.loader);
  if (roms.length > 0)
    differences.push(...(await romDifferences(roms, await emulatorOf(host.libvirt, kind))));
  if (needs.loader?.path === firmware.loader) {
    const size = statSync(join(host.root ?? "/", firmware.loader), { throwIfNoEntry: false })?.size;
    const text = `its firmware ${firmware.loader} has ${size} bytes, and the guest's has ${needs.loader.sizeBytes}`;
    if (size !== undefined && size !== needs.loader.sizeBytes) differences.push({ text, isFatal: true });
  }
  for (const lack of resourceLacks(needs, host.root))
    differences.push({ text: `it lacks ${lack}`, isFatal: true });
  const { own, notes } = await withoutTaken(host.libvirt, host.stays.definitionOf(uuid));
  const changes = [...notes, ...changesHere(element, { own, root: host.root })];
  return [...differences, ...changes.map((text) => ({ text, isFatal: false }))];
}

/** Returns the QEMU that libvirt would start; "" if it has none, which `tryHere` reports. */
async function emulatorOf(libvirt: Libvirt, kind: MachineKind): Promise<string> {
  const offered = await unlessRefused(libvirt.domainCapabilities(kind));
  return offered === undefined ? "" : textAt(parseXml(offered), "path");
}

/**
 * Returns the missing CPU and memory resources. They block a migration but not replication, so `tryHere` skips them:
 * the number of free huge pages varies, and a pinned VM may have its replica on a smaller host.
 */
function resourceLacks({ resources }: Needs, root = "/"): Set<string> {
  const { now, next } = resources;
  const running =
    now === undefined ? [] : [...processorLacks(now, root), ...memoryLacks(now, { root, isNow: true })];
  return new Set([...running, ...processorLacks(next, root)]);
}

/** False if libvirt says that this host cannot provide the guest's CPU. Throws if libvirt does not answer. */
async function hasCpu(libvirt: Libvirt, cpu: string, machine: MachineKind): Promise<boolean> {
  if (!cpu.includes("<model")) return true;
  try {
    return await libvirt.canRunCpu(checkedCpu(cpu), machine);
  } catch (error) {
    if (!isRefusal(error)) throw error;
    // This libvirt or its QEMU cannot compare processors at all.
    if (isRefusal(error, "noSupport", "operationUnsupported")) return true;
    // libvirt has several error numbers for an unknown CPU model or feature. So treat any refusal as a CPU mismatch,
    // unless libvirt cannot build the machine at all. `tryHere` reports that case.
    return !(await canBuild(libvirt, machine));
  }
}

/** Returns the values that `virsh domcapabilities` offers for a setting. */
function valuesOf(offered: XmlElement, setting: string, ...names: readonly string[]): string[] {
  return elementsAt(offered, ...names, "enum")
    .filter(({ attributes }) => attributes.name === setting)
    .flatMap((each) => elementsAt(each, "value").map(({ text }) => text));
}
