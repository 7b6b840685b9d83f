/** `sojourn doctor` for a host with libvirt that enforces SELinux: checks the module and the labels, and explains denials. */

import { existsSync, readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import { HOOK_FOLDER_TYPE } from "../../hypervisors/hook-folder.ts";
import { HOOK_PATH, hasLibvirt } from "../../hypervisors/libvirt/elsewhere.ts";
import {
  BOOLEANS,
  causesOf,
  imageRemedy,
  REPORT_PATH,
  SETUP,
} from "../../hypervisors/libvirt/selinux-causes.ts";
import {
  HOOK_TYPE,
  hookFolders,
  OWN_TYPES,
  POLICY_PATH,
  policyText,
} from "../../hypervisors/libvirt/selinux-policy.ts";
import { selinuxMode, typeOf } from "../../system/selinux.ts";
import { denialsSince } from "../../system/selinux-denials.ts";
import { isPolicyLoaded, type SelinuxHost } from "../setup/selinux.ts";
import { DAEMON_UNIT } from "../setup/systemd.ts";
import type { Finding } from "./finding.ts";

type Host = Omit<SelinuxHost, "test">;
type Problem = Omit<Finding, "what">;

const DAY_MS = 86_400_000;
const CAUSES_MAX = 5;
const IMAGE_TYPES = ["virt_image_t", "svirt_image_t"];
const NO_MOVES = "VMs of libvirt cannot move";
const SEND_DENIALS =
  "send the output of `sojourn doctor` and of `ausearch -m avc -ts yesterday` to Sojourn's developers";

export async function examineSelinux(host: Host): Promise<Finding[]> {
  if (!hasLibvirt(host.root) || selinuxMode(host.root) !== "enforcing") return [];
  const checks = [examineSetup, examineImageFolder, examineDaemon, examineDenials];
  const problems = (await Promise.all(checks.map((check) => check(host)))).flat();
  const fine: Problem = { state: "ok", found: "enforcing, with Sojourn's module and labels" };
  return (problems.length > 0 ? problems : [fine]).map((problem) => ({ what: "SELinux", ...problem }));
}

async function examineSetup(host: Host): Promise<Problem[]> {
  const { root, dataDir, run } = host;
  const read = (path: string): string | undefined => quietly(() => readFileSync(join(root, path), "utf8"));
  const lack = (found: string, { costs = NO_MOVES, remedy = SETUP } = {}): Problem[] => [
    { state: "missing", found, costs, remedy },
  ];
  if (existsSync(join(root, REPORT_PATH))) {
    const reason = read(REPORT_PATH)?.split("\n")[0] ?? "only root may read why";
    const remedy = `${SETUP}; if it fails again, send ${REPORT_PATH} to Sojourn's developers`;
    return lack(`the test of \`setup\` has failed: ${reason}`, { remedy });
  }
  const text = read(POLICY_PATH);
  // Ignore the error: only root may list the modules, and `examineDenials` tells other users so.
  if (text === undefined || !(await isPolicyLoaded(run).catch(() => true)))
    return lack("enforcing, without Sojourn's module");
  const folders = hookFolders(dataDir).map((path) => ({ path, wanted: HOOK_FOLDER_TYPE }));
  for (const { path, wanted } of [{ path: HOOK_PATH, wanted: HOOK_TYPE }, ...folders]) {
    const type = await typeAt(path, host);
    if (type !== "" && type !== wanted)
      return lack(`${path} has the label ${type}, and needs ${wanted}`, { costs: "libvirt may start no VM" });
  }
  if (text === policyText(dataDir)) return [];
  const found = "Sojourn's module is of another version, or for another data folder";
  return [{ state: "limited", found, costs: "SELinux may stop a migration", remedy: SETUP }];
}

async function examineImageFolder(host: Host): Promise<Problem[]> {
  const { imageFolder, root } = host;
  const type = await typeAt(imageFolder, host);
  if (type === "" || IMAGE_TYPES.includes(type)) return [];
  const boolean = BOOLEANS[type];
  const value =
    boolean && quietly(() => readFileSync(join(root, "sys/fs/selinux/booleans", boolean), "utf8"));
  if (value?.startsWith("1")) return [];
  const found = `${imageFolder} has the label ${type}, which is not for disks of VMs`;
  const costs = "libvirt may refuse VMs that arrive here";
  return [{ state: "limited", found, costs, remedy: imageRemedy(imageFolder, type) }];
}

/** The test of `setup` runs in root's shell, so it cannot show how systemd runs the daemon. */
async function examineDaemon({ root, run }: Host): Promise<Problem[]> {
  const pid = await run(["systemctl", "show", "--property=MainPID", "--value", DAEMON_UNIT]).catch(() => "0");
  const label = quietly(() => readFileSync(join(root, "proc", pid.trim(), "attr/current"), "utf8"));
  if (label === undefined || OWN_TYPES.includes(typeOf(label))) return [];
  const found = `the daemon runs confined, as ${typeOf(label)}`;
  const remedy = "install Sojourn's package, or Node and Sojourn below /usr/local, and restart the daemon";
  return [{ state: "missing", found, costs: NO_MOVES, remedy }];
}

/** Explains the denials of the last day, except those from before the last test that `setup` has passed. */
async function examineDenials({ root, imageFolder }: Host): Promise<Problem[]> {
  const testedMs = quietly(() => statSync(join(root, POLICY_PATH)).mtimeMs) ?? 0;
  const denials = await denialsSince(Math.max(testedMs, Date.now() - DAY_MS), root);
  if (denials === undefined) {
    const costs = "it is unknown whether SELinux obstructs Sojourn";
    return [
      { state: "limited", found: "this user may not read its log", costs, remedy: "sudo sojourn doctor" },
    ];
  }
  return causesOf(
    denials.filter(({ isEnforced }) => isEnforced),
    imageFolder,
  )
    .slice(-CAUSES_MAX)
    .map(({ found, costs, remedy = SEND_DENIALS }) => ({
      state: "limited",
      found: `in the last day's log: ${found}`,
      costs,
      remedy,
    }));
}

/** Returns the file's type; "" if the file is missing, or this user may not see it. */
function typeAt(path: string, { run }: Host): Promise<string> {
  return run(["stat", "--dereference", "--format=%C", path]).then(typeOf, () => "");
}
