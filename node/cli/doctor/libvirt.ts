/** `sojourn doctor` for libvirt, whose VMs Sojourn can move. */

import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { messageOf } from "../../../protocol/errors.ts";
import { untilAborted } from "../../../storage/queues.ts";
import { HypervisorError } from "../../hypervisors/errors.ts";
import type { LibvirtHostOptions } from "../../hypervisors/libvirt/config.ts";
import { HOOK_PATH, hasHook, hasLibvirt, hookText } from "../../hypervisors/libvirt/elsewhere.ts";
import { Libvirt } from "../../hypervisors/libvirt/libvirt.ts";
import { isRefusal, LibvirtError, unlessRefused } from "../../hypervisors/libvirt/libvirt-error.ts";
import { examineDomain, isForbidden } from "../../hypervisors/libvirt/movable.ts";
import { RESTART } from "../../hypervisors/libvirt/rpc-connection.ts";
import type { DomainRef } from "../../hypervisors/libvirt/rpc-protocol.ts";
import { filesInUse } from "../../hypervisors/libvirt/used-files.ts";
import { elementsAt, parseXml } from "../../hypervisors/libvirt/xml.ts";
import { type Version, whyTooOld } from "../../hypervisors/qemu/version.ts";
import { MARK } from "../../system/marked-file.ts";
import { dataMountOf } from "../setup/data-mount.ts";
import type { Finding } from "./finding.ts";
import { examineSharing, listedVms } from "./shared-folder.ts";
import { examineVolumes } from "./volumes.ts";

/** `socketPath`: the daemon's socket. */
type Host = LibvirtHostOptions & { dataDir: string; socketPath?: string | undefined };

/** At most this many VMs are checked, to keep the output short. */
const DOMAINS_MAX = 100;
/** A libvirt that hangs must not hold up the other checks for longer than this. */
const TIMEOUT_MS = 30_000;
const SETUP = "sojourn setup --libvirt --yes";

/**
 * Checks libvirt and its VMs. Returns no findings on a host without libvirt. `root`: the folder with the host's files.
 */
export async function examineLibvirt(options: Host, root = "/", timeoutMs = TIMEOUT_MS): Promise<Finding[]> {
  if (!hasLibvirt(root)) return [];
  // LVM and ZFS have their own time limit, so that libvirt is not blamed if they hang.
  return [...(await examineInTime(options, root, timeoutMs)), ...(await examineVolumes("libvirt", options))];
}

async function examineInTime(options: Host, root: string, timeoutMs: number): Promise<Finding[]> {
  const libvirt = new Libvirt(options.socketFolder);
  const timeout = AbortSignal.timeout(timeoutMs);
  try {
    return await untilAborted(examine(libvirt, options, root), timeout);
  } catch (error) {
    if (!(error instanceof LibvirtError) && !timeout.aborted) throw error;
    const [found, remedy] =
      error instanceof LibvirtError
        ? [error.text, "start libvirt, and run the daemon as root"]
        : [
            `libvirt has not answered for ${timeoutMs / 1000} s`,
            `try again, in case it was starting; else ${RESTART}`,
          ];
    return [{ what: "libvirt", state: "missing", found, costs: "VMs of libvirt cannot move", remedy }];
  } finally {
    libvirt.close();
  }
}

async function examine(
  libvirt: Libvirt,
  { imageFolder, dataDir, socketPath }: Host,
  root: string,
): Promise<Finding[]> {
  const what = "libvirt";
  const { major, minor, micro } = await libvirt.version();
  const found = `libvirt ${major}.${minor}.${micro}`;
  const lack = lackOfHook(root, dataDir);
  const hook: Finding =
    lack === undefined
      ? { what, state: "ok", found: `${found}, with Sojourn's hook` }
      : { what, ...lack, found: `${found}, ${lack.found}`, remedy: SETUP };
  const qemu = await unlessRefused(libvirt.qemuVersion());
  return [
    hook,
    ...(await examineImageFolder(libvirt, { imageFolder, dataDir, socketPath }, root)),
    ...(await examineDomains(libvirt, qemu)),
  ];
}

function lackOfHook(root: string, dataDir: string): Pick<Finding, "state" | "found" | "costs"> | undefined {
  if (!hasHook(root))
    return { state: "missing", found: "without Sojourn's hook", costs: "VMs of libvirt cannot move" };
  const wanted = hookText(dataDir, MARK, dataMountOf(dataDir, root));
  if (readFileSync(join(root, HOOK_PATH), "utf8") === wanted) return undefined;
  return {
    state: "limited",
    found: "with a hook of another version of Sojourn, or for another mount or another data folder",
    costs: "libvirt may start a VM here that runs on another host",
  };
}

async function examineImageFolder(
  libvirt: Libvirt,
  { imageFolder, dataDir, socketPath }: Pick<Host, "imageFolder" | "dataDir" | "socketPath">,
  root: string,
): Promise<Finding[]> {
  const folder = join(root, imageFolder);
  if (existsSync(folder)) {
    const vms = socketPath === undefined ? [] : await listedVms(socketPath);
    const used = vms.length === 0 ? [] : (await filesInUse(libvirt)).map(({ path }) => path);
    return examineSharing(folder, { dataDir, vms, used });
  }
  return [
    {
      what: "libvirt's images",
      state: "missing",
      found: `there is no ${imageFolder}`,
      costs: "libvirt VMs cannot migrate to this host",
      remedy: "create the folder, or set libvirt.imageFolder to a storage pool's folder",
    },
  ];
}

/** Names each VM that Sojourn could not take over, with the line of its XML and the remedy. */
async function examineDomains(libvirt: Libvirt, qemu: Version | undefined): Promise<Finding[]> {
  const all = await libvirt.domains();
  const checked = all.toSorted((a, b) => a.name.localeCompare(b.name)).slice(0, DOMAINS_MAX);
  const findings: Finding[] = [];
  const unreported: string[] = [];
  for (const domain of checked) {
    const obstacle = await obstacleOf(libvirt, domain, qemu);
    if (obstacle === undefined) {
      if (await keepsFreePages(libvirt, domain)) unreported.push(domain.name);
      continue;
    }
    const { reason, remedy, costs = `${domain.name} cannot move` } = obstacle;
    const found = `${domain.name}: ${reason}`;
    findings.push({ what: "libvirt's domains", state: "limited", found, costs, remedy });
  }
  if (checked.length === findings.length) return findings;
  const of = all.length > checked.length ? `the first ${checked.length}` : checked.length;
  return [
    {
      what: "libvirt's domains",
      state: "ok",
      found: `${checked.length - findings.length} of ${of} can move`,
    },
    ...findings,
    ...freePagesAdvice(unreported),
  ];
}

/** True if the VM has a balloon, but its next guest will not report free memory through it. */
async function keepsFreePages(libvirt: Libvirt, { uuid }: DomainRef): Promise<boolean> {
  const xml = await unlessRefused(libvirt.xml(uuid, { isInactive: true }));
  const balloons = xml === undefined ? [] : elementsAt(parseXml(xml), "devices", "memballoon");
  return balloons.some(
    ({ attributes }) => attributes.model?.startsWith("virtio") && attributes.freePageReporting === undefined,
  );
}

/** The state is `ok`, because this is libvirt's default, and must not stop a rolling maintenance. */
function freePagesAdvice(names: readonly string[]): Finding[] {
  if (names.length === 0) return [];
  return [
    {
      what: "free memory",
      state: "ok",
      found: `not reported by ${names.join(", ")}`,
      costs: "a migration also sends the memory that a guest has freed",
      remedy:
        "add freePageReporting='on' to <memballoon> with `virsh edit`; it counts from the VM's next start",
    },
  ];
}

async function obstacleOf(
  libvirt: Libvirt,
  { name, uuid }: DomainRef,
  qemu: Version | undefined,
): Promise<{ reason: string; remedy: string; costs?: string } | undefined> {
  try {
    const { now } = await examineDomain(libvirt, uuid);
    const reason = qemu && whyTooOld(qemu, { isEmulating: now.type !== "kvm" });
    if (reason === undefined) return undefined;
    const costs = `${name} cannot move while it runs`;
    return { reason, costs, remedy: "install a newer QEMU, and restart the VM" };
  } catch (error) {
    if (error instanceof LibvirtError && !isRefusal(error)) throw error;
    if (error instanceof HypervisorError && error.detail.code === "HYPERVISOR_IMMOVABLE") return error.detail;
    if (!isForbidden(error)) return { reason: messageOf(error), remedy: "`virsh edit` shows its XML" };
    const costs = `it is unknown whether ${name} can move`;
    return { reason: "this user may not read its files", costs, remedy: "sudo sojourn doctor" };
  }
}
