/** `sojourn doctor` for libvirt, whose domains Sojourn can move. */

import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { HypervisorError } from "../../hypervisors/errors.ts";
import type { LibvirtHostOptions } from "../../hypervisors/libvirt/config.ts";
import { refuseChains } from "../../hypervisors/libvirt/disks.ts";
import { readDomain } from "../../hypervisors/libvirt/domain-xml.ts";
import { HOOK_PATH, hasHook, hasLibvirt, hookText } from "../../hypervisors/libvirt/elsewhere.ts";
import { type Version, whyTooOld } from "../../hypervisors/qemu/version.ts";
import { MARK } from "../../system/marked-file.ts";
import type { Finding, Run } from "./finding.ts";

const CONNECTION = ["--connect", "qemu:///system"];
/** At most this many domains are checked, because each check runs `virsh` once. */
const DOMAINS_MAX = 100;
const SETUP = "sojourn setup --libvirt --yes";

type Ask = (...words: string[]) => Promise<string | undefined>;

/**
 * Checks libvirt and its domains. Returns no findings on a host without libvirt. `root`: the folder with the host's files.
 */
export async function examineLibvirt(
  { virsh, imageFolder, dataDir }: LibvirtHostOptions & { dataDir: string },
  { run, root = "/" }: { run: Run; root?: string },
): Promise<Finding[]> {
  if (!hasLibvirt(root)) return [];
  const what = "libvirt";
  const costs = "domains of libvirt cannot move";
  const ask: Ask = (...words) => run(virsh, ["--quiet", ...CONNECTION, ...words]);
  const version = await ask("version");
  if (version === undefined) {
    const found = `${toType`${virsh} --connect qemu:///system version`} fails`;
    return [{ what, state: "missing", found, costs, remedy: "start libvirt, and run the daemon as root" }];
  }
  const found = /library: (libvirt \S+)/.exec(version)?.[1] ?? "libvirt";
  const lack = lackOfHook(root, dataDir);
  const hook: Finding =
    lack === undefined
      ? { what, state: "ok", found: `${found}, with Sojourn's hook` }
      : { what, ...lack, found: `${found}, ${lack.found}`, remedy: SETUP };
  const [, major, minor] = /hypervisor: QEMU (\d+)\.(\d+)/.exec(version) ?? [];
  const qemu = major === undefined ? undefined : { major: Number(major), minor: Number(minor) };
  return [hook, ...examineImageFolder(root, imageFolder), ...(await examineDomains(ask, qemu))];
}

function lackOfHook(root: string, dataDir: string): Pick<Finding, "state" | "found" | "costs"> | undefined {
  if (!hasHook(root))
    return { state: "missing", found: "without Sojourn's hook", costs: "domains of libvirt cannot move" };
  if (readFileSync(join(root, HOOK_PATH), "utf8") === hookText(dataDir, MARK)) return undefined;
  return {
    state: "limited",
    found: "with a hook of another version of Sojourn, or for another data folder",
    costs: "libvirt may start a domain here that runs on another host",
  };
}

function examineImageFolder(root: string, imageFolder: string): Finding[] {
  if (existsSync(join(root, imageFolder))) return [];
  return [
    {
      what: "libvirt's images",
      state: "missing",
      found: `there is no ${imageFolder}`,
      costs: "no domain of libvirt can arrive",
      remedy: "create the folder, or name that of a pool with libvirt.imageFolder",
    },
  ];
}

/** Names each domain that Sojourn could not take over, with the line of its XML and the remedy. */
async function examineDomains(ask: Ask, qemu: Version | undefined): Promise<Finding[]> {
  const all = (await ask("list", "--all", "--name"))?.split("\n").filter((name) => name !== "") ?? [];
  const names = all.slice(0, DOMAINS_MAX);
  const findings: Finding[] = [];
  for (const name of names) {
    const xml = await ask("dumpxml", `--domain=${name}`, "--migratable");
    const obstacle = xml === undefined ? undefined : obstacleOf(xml, qemu);
    if (obstacle === undefined) continue;
    const [what, costs] = ["libvirt's domains", `${name} cannot move`];
    findings.push({
      what,
      state: "limited",
      found: `${name}: ${obstacle.reason}`,
      costs,
      remedy: obstacle.remedy,
    });
  }
  if (names.length === findings.length) return findings;
  const of = all.length > names.length ? `the first ${names.length}` : names.length;
  return [
    { what: "libvirt's domains", state: "ok", found: `${names.length - findings.length} of ${of} can move` },
    ...findings,
  ];
}

function obstacleOf(xml: string, qemu: Version | undefined): { reason: string; remedy: string } | undefined {
  try {
    const { type } = readDomain(xml);
    refuseChains(xml);
    const reason = qemu && whyTooOld(qemu, { isEmulating: type !== "kvm" });
    return reason === undefined
      ? undefined
      : { reason, remedy: "install a newer QEMU, and start the domain anew" };
  } catch (error) {
    if (error instanceof HypervisorError && error.detail.code === "HYPERVISOR_IMMOVABLE") return error.detail;
    return { reason: messageOf(error), remedy: "`virsh edit` shows its XML" };
  }
}
