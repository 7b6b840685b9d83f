/** Checks, before anything is copied, what this host lacks to run an arriving domain of libvirt. */

import { existsSync, statSync } from "node:fs";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { z } from "zod";
import { toType } from "../../../protocol/command-text.ts";
import type { HostDifference } from "../../ipc/data-side.ts";
import { badSpec } from "../errors.ts";
import { type LibvirtConfig, parseLibvirtConfig } from "./config.ts";
import { type LibvirtDomain, readDomain } from "./domain-xml.ts";
import { ejection, fingerprintOf } from "./drives.ts";
import { checkState } from "./firmware-state.ts";
import { snapshotLacks } from "./snapshots.ts";
import { type Virsh, VirshError } from "./virsh.ts";
import { attributeAt, elementsAt, parseXml, type XmlElement } from "./xml.ts";

/** `root`: the folder under which the host's paths are looked up; `/` except in tests. */
export type CheckedHost = { virsh: Pick<Virsh, "run">; imageFolder: string; root?: string };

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
  await refuseNamesake(host.virsh, machines[0]!);
  // The running XML and the definition mostly need the same things, so cache libvirt's answers.
  const asking = { ...host, virsh: remembering(host.virsh) };
  const lacks = await Promise.all(machines.map((machine) => lacksFor(asking, machine, config)));
  const all = new Set([...lacks.flat(), ...(await snapshotLacks(text, host.root))]);
  if (!existsSync(join(host.root ?? "/", host.imageFolder)))
    all.add(
      `the folder ${host.imageFolder} for its disks (libvirt.imageFolder in config.json names another)`,
    );
  if (all.size > 0) throw badSpec("config", `this host lacks ${[...all].join("; ")}`);
}

async function refuseNamesake(virsh: CheckedHost["virsh"], { name, uuid }: LibvirtDomain): Promise<void> {
  const domains = (await virsh.run("list", "--all", "--uuid", "--name")).split("\n");
  for (const [, its, called] of domains.map((line) => /^(\S+) +(.*?) *$/.exec(line) ?? [])) {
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
  const { virsh, root = "/" } = host;
  const answer = (...words: string[]): Promise<string> => virsh.run(...words).catch(() => "");
  const lacks = await machineLacks(host, domain);
  for (const [kind, name = ""] of domain.networks.map((network) => network.split(/:(.*)/))) {
    if (kind === "network" && !/^Active:\s+yes/m.test(await answer("net-info", "--network", name)))
      lacks.push(`libvirt's network ${name} (${toType`virsh net-start ${name}`}, if it is defined)`);
    if (kind === "bridge" && !existsSync(join(root, "sys/class/net", name))) lacks.push(`the bridge ${name}`);
  }
  for (const { attributes } of elementsAt(domain.element, "devices", "interface", "filterref")) {
    const { filter = "" } = attributes;
    if ((await answer("nwfilter-dumpxml", "--nwfilter", filter)) === "")
      lacks.push(`the network filter ${filter}`);
  }
  const secret = domain.firmware.tpm?.secret ?? "";
  if (secret !== "" && (await answer("secret-dumpxml", "--secret", secret)) === "")
    lacks.push(`libvirt's secret ${secret}, which encrypts its TPM`);
  for (const { drive, path } of domain.media) {
    const found = await fingerprintOf(join(root, path));
    if (found === undefined || found !== media?.[path])
      lacks.push(`the CD ${path} (copy it to this path, or at the source ${ejection(domain.name, drive)})`);
  }
  return lacks;
}

/** Compares the domain with what libvirt says that this host's QEMU can build. */
async function machineLacks({ virsh, root = "/" }: CheckedHost, domain: LibvirtDomain): Promise<string[]> {
  let offered: XmlElement;
  try {
    offered = parseXml(await virsh.run("domcapabilities", ...machineWords(domain)));
  } catch (error) {
    if (!(error instanceof VirshError)) throw error;
    const what = /accel|KVM/.test(error.text) ? "KVM" : `the machine type ${domain.machine}`;
    return [`${what} (libvirt says: ${error.text.split("\n").at(-1)})`];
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

/** See `Compatibility.needs`. */
export async function needsOf({ virsh, root = "/" }: CheckedHost, uuid: string): Promise<string> {
  const xml = await virsh.run("dumpxml", uuid, "--migratable");
  const domain = readDomain(xml);
  const { type, emulator, machine, element, firmware } = domain;
  const isHostsCpu = ["host-passthrough", "maximum"].includes(attributeAt(element, "mode", "cpu"));
  const [cpu] = elementsAt(element, "cpu");
  const sizeBytes = statSync(join(root, firmware.loader), { throwIfNoEntry: false })?.size;
  return JSON.stringify({
    machine: { type, emulator, machine },
    cpu: isHostsCpu ? await hostsCpu(virsh, domain) : xml.slice(cpu?.start ?? 0, cpu?.end ?? 0),
    isHostsCpu,
    ...(firmware.loader !== "" &&
      sizeBytes !== undefined && { loader: { path: firmware.loader, sizeBytes } }),
    hasGenid: elementsAt(element, "genid").length > 0,
  } satisfies Needs);
}

/** Describes this host's processor with all features that a guest can have. */
async function hostsCpu(virsh: CheckedHost["virsh"], domain: LibvirtDomain): Promise<string> {
  const xml = await virsh.run("domcapabilities", ...machineWords(domain));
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
  if (needs.machine.emulator === emulator && !(await hasCpu(host.virsh, needs))) {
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

/** False only if libvirt says that this host's processor cannot be the guest's. */
async function hasCpu(virsh: CheckedHost["virsh"], { cpu, machine }: Needs): Promise<boolean> {
  if (!cpu.includes("<model")) return true;
  const folder = await mkdtemp(join(tmpdir(), "sojourn-cpu-"));
  try {
    await writeFile(join(folder, "cpu.xml"), cpu);
    const words = machineWords(machine, "--emulator");
    await virsh.run("hypervisor-cpu-compare", join(folder, "cpu.xml"), ...words, "--error");
    return true;
  } catch (error) {
    return !(error instanceof VirshError && /incompatible|unknown CPU/i.test(error.text));
  } finally {
    await rm(folder, { recursive: true, force: true });
  }
}

function machineWords({ type, emulator, machine }: Needs["machine"], option = "--emulatorbin"): string[] {
  return ["--virttype", type, option, emulator, "--machine", machine];
}

/** Returns the values that `virsh domcapabilities` offers for a setting. */
function valuesOf(offered: XmlElement, setting: string, ...names: readonly string[]): string[] {
  return elementsAt(offered, ...names, "enum")
    .filter(({ attributes }) => attributes.name === setting)
    .flatMap((each) => elementsAt(each, "value").map(({ text }) => text));
}

function remembering(virsh: CheckedHost["virsh"]): CheckedHost["virsh"] {
  const answers = new Map<string, Promise<string>>();
  return {
    run(...words) {
      const key = JSON.stringify(words);
      if (!answers.has(key)) answers.set(key, virsh.run(...words));
      return answers.get(key)!;
    },
  };
}
