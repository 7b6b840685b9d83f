/** Checks, before anything is copied, what this host lacks to run an arriving domain of libvirt. */

import { existsSync, statSync } from "node:fs";
import { join } from "node:path";
import { z } from "zod";
import { toType } from "../../../protocol/command-text.ts";
import type { HostDifference } from "../../ipc/data-side.ts";
import { badSpec } from "../errors.ts";
import { type LibvirtConfig, parseLibvirtConfig } from "./config.ts";
import { type LibvirtDomain, readDomain } from "./domain-xml.ts";
import { ejection, fingerprintOf } from "./drives.ts";
import { checkState } from "./firmware-state.ts";
import type { Libvirt, MachineKind } from "./libvirt.ts";
import { isRefusal, type LibvirtError, unlessRefused } from "./libvirt-error.ts";
import { snapshotLacks } from "./snapshots.ts";
import { attributeAt, elementsAt, parseXml, type XmlElement } from "./xml.ts";

/** `root`: the folder under which the host's paths are looked up; `/` except in tests. */
export type CheckedHost = { libvirt: Libvirt; imageFolder: string; root?: string };

/**
 * A running domain needs these from its next host. With `isHostsCpu`, the guest uses its host's own CPU model, and libvirt
 * does not check whether the next host has the same features.
 */
const Needs = z.object({
  machine: z.object({ type: z.string(), emulator: z.string(), machine: z.string() }),
  cpu: z.string(),
  isHostsCpu: z.boolean(),
  loader: z.object({ path: z.string(), sizeBytes: z.int() }).optional(),
  hasGenid: z.boolean(),
});
type Needs = z.infer<typeof Needs>;

/** Implements `Compatibility.tryOut`. One error lists all that this host lacks to run the domain, now or at its next start. */
export async function tryHere(host: CheckedHost, text: string): Promise<void> {
  const config = parseLibvirtConfig(text);
  if (config.xml === "") throw badSpec("config", "its source has not read its machine from libvirt");
  if (config.state !== undefined) checkState(config.state);
  const machines = [...new Set([config.xml, config.definition])].filter((xml) => xml !== "").map(readDomain);
  await refuseNamesake(host.libvirt, machines[0]!);
  const lacks = await Promise.all(machines.map((machine) => lacksFor(host, machine, config)));
  const all = new Set([...lacks.flat(), ...(await snapshotLacks(text, host.root))]);
  if (!existsSync(join(host.root ?? "/", host.imageFolder)))
    all.add(
      `the folder ${host.imageFolder} for its disks (libvirt.imageFolder in config.json names another)`,
    );
  if (all.size > 0) throw badSpec("config", `this host lacks ${[...all].join("; ")}`);
}

async function refuseNamesake(libvirt: Libvirt, { name, uuid }: LibvirtDomain): Promise<void> {
  for (const { uuid: its, name: called } of await libvirt.domains()) {
    if (called === name && its !== uuid)
      throw badSpec("name", `libvirt has another domain ${name} on this host, ${its}`);
    if (called !== name && its === uuid)
      throw badSpec("name", `libvirt's domain ${called} on this host has its UUID, ${uuid}`);
  }
}

async function lacksFor(
  host: CheckedHost,
  domain: LibvirtDomain,
  { media }: LibvirtConfig,
): Promise<string[]> {
  const { libvirt, root = "/" } = host;
  const lacks = await machineLacks(host, domain);
  for (const [kind, name = ""] of domain.networks.map((network) => network.split(/:(.*)/))) {
    if (kind === "network" && !(await libvirt.isNetworkActive(name)))
      lacks.push(`libvirt's network ${name} (${toType`virsh net-start ${name}`}, if it is defined)`);
    if (kind === "bridge" && !existsSync(join(root, "sys/class/net", name))) lacks.push(`the bridge ${name}`);
  }
  for (const { attributes } of elementsAt(domain.element, "devices", "interface", "filterref")) {
    const { filter = "" } = attributes;
    if (!(await libvirt.hasNetworkFilter(filter))) lacks.push(`the network filter ${filter}`);
  }
  const secret = domain.firmware.tpm?.secret ?? "";
  if (secret !== "" && !(await libvirt.hasSecret(secret)))
    lacks.push(`libvirt's secret ${secret}, which encrypts its TPM`);
  for (const { drive, path } of domain.media) {
    const found = await fingerprintOf(join(root, path));
    if (found === undefined || found !== media?.[path])
      lacks.push(`the CD ${path} (copy it to this path, or at the source ${ejection(domain.name, drive)})`);
  }
  return lacks;
}

/** Compares the domain with what libvirt says that this host's QEMU can build. */
async function machineLacks({ libvirt, root = "/" }: CheckedHost, domain: LibvirtDomain): Promise<string[]> {
  let offered: XmlElement;
  try {
    offered = parseXml(await libvirt.domainCapabilities(domain));
  } catch (error) {
    if (!isRefusal(error)) throw error;
    return [`${await whatIsMissing(libvirt, domain)} (libvirt says: ${(error as LibvirtError).text})`];
  }
  const lacks: string[] = [];
  const { loader, template, isChosen, tpm } = domain.firmware;
  const files = [loader, template].filter((path) => path !== "" && !existsSync(join(root, path)));
  if (files.length > 0) lacks.push(`the firmware ${files[0]} (package ovmf)`);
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

/** libvirt refuses an unknown machine type and a missing KVM with the same number, so ask again without the machine type. */
async function whatIsMissing(
  libvirt: Libvirt,
  { type, emulator, machine }: Needs["machine"],
): Promise<string> {
  if (await canBuild(libvirt, { type, emulator })) return `the machine type ${machine}`;
  return type === "kvm" ? "KVM" : `a working ${emulator}`;
}

async function canBuild(libvirt: Libvirt, kind: MachineKind): Promise<boolean> {
  return (await unlessRefused(libvirt.domainCapabilities(kind))) !== undefined;
}

/** See `Compatibility.needs`. */
export async function needsOf({ libvirt, root = "/" }: CheckedHost, uuid: string): Promise<string> {
  const xml = await libvirt.xml(uuid, { isMigratable: true });
  const domain = readDomain(xml);
  const { type, emulator, machine, element, firmware } = domain;
  const isHostsCpu = ["host-passthrough", "maximum"].includes(attributeAt(element, "mode", "cpu"));
  const [cpu] = elementsAt(element, "cpu");
  const sizeBytes = statSync(join(root, firmware.loader), { throwIfNoEntry: false })?.size;
  return JSON.stringify({
    machine: { type, emulator, machine },
    cpu: isHostsCpu ? await hostsCpu(libvirt, domain) : xml.slice(cpu?.start ?? 0, cpu?.end ?? 0),
    isHostsCpu,
    ...(firmware.loader !== "" &&
      sizeBytes !== undefined && { loader: { path: firmware.loader, sizeBytes } }),
    hasGenid: elementsAt(element, "genid").length > 0,
  } satisfies Needs);
}

/** Describes this host's processor with all features that a guest can have. */
async function hostsCpu(libvirt: Libvirt, domain: LibvirtDomain): Promise<string> {
  const xml = await libvirt.domainCapabilities(domain);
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
  const { emulator, firmware } = readDomain(parseLibvirtConfig(config).xml);
  const differences: HostDifference[] = [];
  // libvirt runs whatever program is named as the emulator, so accept only the one that has passed `checkHere`.
  if (needs.machine.emulator === emulator && !(await hasCpu(host.libvirt, needs))) {
    const text = needs.isHostsCpu
      ? "its processor lacks features of the one that the guest uses now; with a named CPU model that both hosts have (`virsh edit`) the guest can move after its next start"
      : "its processor lacks features of the domain's CPU model, and libvirt will refuse a guest that has them";
    differences.push({ text, isFatal: needs.isHostsCpu });
  }
  if (needs.loader?.path === firmware.loader) {
    const size = statSync(join(host.root ?? "/", firmware.loader), { throwIfNoEntry: false })?.size;
    const text = `its firmware ${firmware.loader} has ${size} bytes, and the guest's has ${needs.loader.sizeBytes}`;
    if (size !== undefined && size !== needs.loader.sizeBytes) differences.push({ text, isFatal: true });
  }
  if (needs.hasGenid) {
    const text =
      "libvirt gives the guest a new <genid> there, which a Windows domain controller takes for a restore";
    differences.push({ text, isFatal: false });
  }
  return differences;
}

/** False if libvirt says that this host's processor cannot be the guest's. Throws if libvirt does not answer. */
async function hasCpu(libvirt: Libvirt, { cpu, machine }: Needs): Promise<boolean> {
  if (!cpu.includes("<model")) return true;
  try {
    return await libvirt.canRunCpu(cpu, machine);
  } catch (error) {
    if (!isRefusal(error)) throw error;
    // This libvirt or its QEMU cannot compare processors at all.
    if (isRefusal(error, "noSupport", "operationUnsupported")) return true;
    // libvirt has several numbers for a CPU model or feature that it does not know. So blame the processor for any
    // refusal, unless the machine itself is the cause, which `tryHere` reports.
    return !(await canBuild(libvirt, machine));
  }
}

/** Returns the values that `virsh domcapabilities` offers for a setting. */
function valuesOf(offered: XmlElement, setting: string, ...names: readonly string[]): string[] {
  return elementsAt(offered, ...names, "enum")
    .filter(({ attributes }) => attributes.name === setting)
    .flatMap((each) => elementsAt(each, "value").map(({ text }) => text));
}
