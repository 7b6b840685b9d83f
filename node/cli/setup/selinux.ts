/**
 * `setup --libvirt` on a host with SELinux: loads Sojourn's module, installs the hook, and tests both with a VM. A hook that
 * SELinux obstructs keeps all VMs from starting. So a failed test puts back what the host had before.
 */

import { existsSync, readFileSync, rmSync, utimesSync, writeFileSync } from "node:fs";
import { release } from "node:os";
import { dirname, join } from "node:path";
import { messageOf, quietly } from "../../../protocol/errors.ts";
import { loadConfig } from "../../config/config-file.ts";
import { NodeError } from "../../errors/errors.ts";
import { HOOK_PATH } from "../../hypervisors/libvirt/elsewhere.ts";
import { Libvirt } from "../../hypervisors/libvirt/libvirt.ts";
import { selfTest } from "../../hypervisors/libvirt/self-test.ts";
import { causesOf, REPORT_PATH, SETUP } from "../../hypervisors/libvirt/selinux-causes.ts";
import { hookFolders, POLICY_NAME, POLICY_PATH } from "../../hypervisors/libvirt/selinux-policy.ts";
import { makeFolder } from "../../system/make-folder.ts";
import { OS_RELEASE, usesDnf } from "../../system/package-manager.ts";
import { runProgram, SLOW_MS } from "../../system/run.ts";
import { selinuxMode } from "../../system/selinux.ts";
import { denialsSince } from "../../system/selinux-denials.ts";
import { printable, UsageError } from "../output.ts";
import { type PlannedStep, stepsToSetUp, stepsToUndo, takeSteps } from "./host-entries.ts";
import { reloadLibvirt } from "./libvirt.ts";

const LOAD_POLICY = ["semodule", "--install", POLICY_PATH];
const UNLOAD_POLICY = ["semodule", "--remove", POLICY_NAME];

/** `root`: the folder with the host's files. `run` returns a command's output. It and `test` reject if they fail. */
export type SelinuxHost = {
  root: string;
  dataDir: string;
  imageFolder: string;
  run(words: readonly string[]): Promise<string>;
  test(): Promise<void>;
};

/** True if the hook is to be installed under SELinux. Throws a UsageError if the test is needed, but cannot run. */
export function needsTest({ libvirt, undo }: { libvirt?: boolean; undo?: boolean }, root: string): boolean {
  if (!libvirt || undo) return false;
  if (root === "/") return selinuxMode() !== "off";
  if (selinuxMode(root) !== "enforcing") return false;
  throw new UsageError(
    "that host enforces SELinux, so the hook needs a test: type this command there, without --root",
  );
}

/** Takes the steps for the module and the hook on this host. Throws SETUP_SELINUX. */
export async function setUpSelinux(steps: readonly PlannedStep[], dataDir: string): Promise<void> {
  if (process.getuid?.() !== 0) throw new UsageError("only root may change this host's SELinux policy");
  const { socketFolder, imageFolder } = (await loadConfig(dataDir)).config.libvirt;
  const libvirt = new Libvirt(socketFolder);
  try {
    // Change nothing if libvirt is down, because the test needs it.
    if (selinuxMode() === "enforcing") await libvirt.version();
    const test = (): Promise<void> => selfTest({ libvirt, dataDir, imageFolder });
    await installAndTest(steps, { root: "/", dataDir, imageFolder, run: runConfined, test });
  } finally {
    libvirt.close();
  }
}

/** Throws SETUP_SELINUX. A permissive host gets the hook and only a warning, because SELinux obstructs nothing there. */
export async function installAndTest(steps: readonly PlannedStep[], host: SelinuxHost): Promise<void> {
  const { root, dataDir, run } = host;
  const sinceMs = Date.now();
  const policy = steps.filter(({ path }) => path === POLICY_PATH);
  const hook = steps.filter(({ path }) => path !== POLICY_PATH);
  const [restorePolicy, restoreHook] = [restorerOf(policy, root), restorerOf(hook, root)];
  const installHook = async (): Promise<void> => {
    takeSteps(hook, root);
    for (const words of reloadLibvirt()) await run(words);
  };
  let hasLoaded = false;
  try {
    takeSteps(policy, root);
    if (policy.length > 0 || !(await isPolicyLoaded(run))) {
      await run(LOAD_POLICY);
      hasLoaded = true;
    }
    // Missing ones get their label when they are created. `restorecon` fails on a missing parent, even with -i.
    const paths = [HOOK_PATH, ...hookFolders(dataDir)].filter((path) => existsSync(join(root, path)));
    if (paths.length > 0) await run(["restorecon", "-R", "-F", ...paths]);
    await installHook();
    await host.test();
  } catch (cause) {
    const reason = messageOf(cause).trim().replaceAll("\n", "; ");
    if (selinuxMode(root) !== "enforcing") {
      await installHook();
      const remedy = await report(reason, sinceMs, host);
      process.stderr.write(
        `sojourn: ${printable(`the test for SELinux has failed: ${reason}; ${remedy}`)}\n`,
      );
      return;
    }
    restoreHook();
    restorePolicy();
    const remedy = await report(reason, sinceMs, host);
    if (hasLoaded) await run(existsSync(join(root, POLICY_PATH)) ? LOAD_POLICY : UNLOAD_POLICY);
    throw new NodeError("SETUP_SELINUX", { reason, remedy }, { cause });
  }
  rmSync(join(root, REPORT_PATH), { force: true });
  // `doctor` explains only the denials that are younger than this file.
  utimesSync(join(root, POLICY_PATH), new Date(), new Date());
}

/** Returns the command that unloads the module, if one of the steps removes its file. */
export function unloadCommands(steps: readonly PlannedStep[]): string[][] {
  return steps.some(({ action, path }) => action === "remove" && path === POLICY_PATH) ? [UNLOAD_POLICY] : [];
}

export async function isPolicyLoaded(run: SelinuxHost["run"]): Promise<boolean> {
  return (await run(["semodule", "--list-modules"])).split(/\s+/).includes(POLICY_NAME);
}

/** Runs a tool of SELinux with pipes as its standard streams. It is confined, and may not use Node's sockets. */
export function runConfined(words: readonly string[]): Promise<string> {
  const withPipes =
    'if out=$("$@" 2>&1 </dev/null); then printf %s "$out"; else printf %s "$out" >&2; exit 1; fi';
  // These start `load_policy`, which may not even inherit the pipes. So they get them only to explain a failure.
  const loads = words === LOAD_POLICY || words === UNLOAD_POLICY;
  const script = loads ? `"$@" >/dev/null 2>&1 </dev/null || ${withPipes}` : withPipes;
  return runProgram("sh", ["-c", script, "sh", ...words], { timeoutMs: SLOW_MS, closesDescriptors: true });
}

/** Throws a UsageError if SELinux would not let systemd start this program. */
export function refuseHomeProgram([program = ""]: readonly string[], root: string): void {
  if (selinuxMode(root) !== "enforcing" || !/^\/(?:home|root)\//.test(program)) return;
  throw new UsageError(
    `SELinux does not let systemd run ${program}, which is in a home folder; install Sojourn's package, or Node and Sojourn below /usr/local`,
  );
}

/** Returns a function that puts the files of these steps back as they are now. */
function restorerOf(steps: readonly PlannedStep[], root: string): () => void {
  const absent = steps.filter(({ action }) => action === "write").map(({ entry }) => entry);
  const earlier = steps
    .filter(({ action }) => action === "rewrite")
    .map(({ entry }) => ({ ...entry, text: readFileSync(join(root, entry.path), "utf8") }));
  return () => takeSteps([...stepsToUndo(absent, root), ...stepsToSetUp(earlier, root)], root);
}

/** Writes what Sojourn's developers need to know about a failed test. Returns the remedy. */
async function report(
  reason: string,
  sinceMs: number,
  { root, imageFolder, run }: SelinuxHost,
): Promise<string> {
  const denials = (await denialsSince(sinceMs, root)) ?? [];
  const query = usesDnf(join(root, OS_RELEASE)) ? ["rpm", "-qa"] : ["dpkg-query", "-W"];
  const packages = ["sojourn", "selinux-policy*", "libvirt-daemon*", "qemu*"];
  const parts = [
    reason,
    `Linux ${release()}, SELinux ${selinuxMode(root)}`,
    quietly(() => readFileSync(join(root, OS_RELEASE), "utf8")) ?? "",
    await run([...query, ...packages]).catch(messageOf),
    denials.map(({ line }) => line).join("\n") || "SELinux has logged no denial.",
  ];
  makeFolder(dirname(join(root, REPORT_PATH)));
  writeFileSync(join(root, REPORT_PATH), `${parts.join("\n\n")}\n`, { mode: 0o600 });
  // Leave out the causes that this very command should have mended.
  const known = causesOf(denials, imageFolder).find(({ remedy }) => remedy && !remedy.startsWith(SETUP));
  if (known !== undefined) return `${known.found}: type \`${known.remedy}\`, and repeat this command`;
  return `${REPORT_PATH} has SELinux's denials and this host's versions; send it to Sojourn's developers`;
}
