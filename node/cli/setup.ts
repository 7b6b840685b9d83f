/**
 * `sojourn setup --service`: installs the files that a host needs outside the data folder. It shows its steps first and
 * takes them only after a confirmation. A second run changes nothing, and `--undo` removes the files.
 */

import { existsSync, realpathSync } from "node:fs";
import { join, resolve } from "node:path";
import type { Command } from "commander";
import { commandLine, toType } from "../../protocol/command-text.ts";
import { clusterFile } from "../config/data-folder.ts";
import { isPackaged, PACKAGED_PROGRAM } from "../config/package-places.ts";
import { serviceDataFolder } from "../config/service-folder.ts";
import { dataFolder, defaultDataDir, findSocketPath } from "../config/socket-path.ts";
import { typedPath } from "../config/typed-paths.ts";
import { ControlClient } from "../contract/client.ts";
import { NodeError } from "../errors/errors.ts";
import { OS_RELEASE, usesDnf } from "../system/package-manager.ts";
import { runProgram } from "../system/run.ts";
import { addCommand } from "./command.ts";
import type { Finding } from "./doctor/finding.ts";
import { formatFindings } from "./doctor.ts";
import { printable, printJson, UsageError } from "./output.ts";
import { isTerminal, isYes } from "./question.ts";
import type { PlannedStep, Step } from "./setup/host-entries.ts";

type SetupOptions = {
  service?: boolean;
  xen?: boolean;
  libvirt?: boolean;
  undo?: boolean;
  yes?: boolean;
  root: string;
  dataDir: string;
  program?: string;
  json?: boolean;
};

const THIS_HOST = "/";
const SELINUX_STEPS = `  load     Sojourn's module into SELinux, and label the hook and its folders
  test     the hook and the sockets, with a small paused VM
`;

export function addSetup(program: Command): void {
  addCommand(program, "setup", {
    summary: "install the systemd units of this host, and what Xen needs, or remove them",
    example: "sojourn setup --service --yes",
  })
    .option(
      "--service",
      "install the systemd units, and on a host with Xen its block script, rules and folders",
    )
    .option("--xen", "install all of that, also where Xen is not installed yet")
    .option("--libvirt", "install libvirt's hook, which lets no VM start here while it is on another host")
    .option("--undo", "remove the files that `setup` wrote, and nothing else")
    .option("--yes", "do it without asking; otherwise it shows the steps, and asks on a terminal")
    .option("--data-dir <folder>", "the host's data folder", defaultDataDir())
    .option("--root <folder>", "the folder that has the host's files, such as a mounted image", THIS_HOST)
    .option("--program <path>", "what the service runs (default: this program, where it is now)")
    .option("--json", "print JSON; asks nothing")
    .action(setup);
}

/** `before`, `after`: commands. `tested`: the steps that are tested under SELinux; undefined if no test is due. */
type Plan = {
  dataDir: string;
  steps: PlannedStep[];
  before: string[][];
  after: string[][];
  tested: PlannedStep[] | undefined;
};

async function setup(options: SetupOptions, command: Command): Promise<void> {
  if (!options.xen && !options.service && !options.libvirt)
    throw new UsageError(
      "say what this host is to be set up for: --service, --libvirt, or --xen before Xen is installed",
    );
  const root = typedPath(options.root);
  const plan = await planOf(options, { root, isNamed: command.getOptionValueSource("dataDir") === "cli" });
  const { dataDir, tested } = plan;
  const steps = [...plan.steps, ...(tested ?? [])];
  const isNothing = tested === undefined && steps.every(({ action }) => action === "leave");
  if (options.undo) await refuseInUse(dataDir, root);
  if (!options.json)
    process.stdout.write(formatSteps(steps, [...plan.before, ...plan.after]) + (tested ? SELINUX_STEPS : ""));
  const isDone = !isNothing && (options.yes === true || (await isConfirmed(options)));
  if (isDone) await carryOut(plan, root);
  const advice = options.undo || root !== THIS_HOST ? [] : await adviceFor(dataDir);
  if (options.json) {
    const shown = steps.map(({ action, path, what }) => ({ action, path, what }));
    return printJson({ steps: shown, done: isDone, ...(advice.length > 0 && { advice }) });
  }
  const isMember = existsSync(clusterFile(join(root, dataDir)));
  process.stdout.write(`${isNothing ? nothingLeft(options) : whatNext(options, { isDone, isMember })}\n`);
  if (advice.length > 0)
    process.stdout.write(`\nChange these settings of this host yourself:\n${formatFindings(advice)}`);
}

/** `isNamed`: the command line names the data folder. */
async function planOf(
  options: SetupOptions,
  { root, isNamed }: { root: string; isNamed: boolean },
): Promise<Plan> {
  const { stepsToSetUp, stepsToUndo } = await import("./setup/host-entries.ts");
  const { hookEntry, installedHook, libvirtEntries, reloadLibvirt } = await import("./setup/libvirt.ts");
  const { hasXen, planRemoval, planSetup } = await import("./setup/plan.ts");
  const { needsTest, refuseHomeProgram, unloadCommands } = await import("./setup/selinux.ts");
  const hasPackage = isPackaged(root);
  const isHost = options.xen === true || options.service === true;
  // libvirt's hook is no part of the package.
  if (options.undo && hasPackage && isHost)
    throw new UsageError(
      usesDnf(join(root, OS_RELEASE))
        ? "the rpm package has set up this host; `dnf remove sojourn` removes that"
        : "the Debian package has set up this host; `apt remove sojourn` removes that",
    );
  const forXen = options.xen === true || hasXen(root);
  // A package update must not depend on the environment of the shell that starts it.
  const isChosen = isNamed || (!hasPackage && Boolean(process.env.SOJOURN_DATA));
  const dataDir = (isChosen ? undefined : serviceDataFolder(root)) ?? dataFolder(options.dataDir);
  const unit = { program: hasPackage ? [PACKAGED_PROGRAM] : programOf(options), dataDir };
  if (isHost && !options.undo) refuseHomeProgram(unit.program, root);
  const tested = needsTest(options, root) ? stepsToSetUp(libvirtEntries(dataDir, root), root) : undefined;
  const own = options.undo || !isHost ? [] : await planSetup(unit, { root, forXen });
  const hooks = () => (options.libvirt ? [hookEntry(dataDir, root)] : installedHook(dataDir, root));
  const hook = options.undo || tested ? [] : stepsToSetUp(hooks(), root);
  const removal = () => (isHost ? planRemoval(unit, root) : stepsToUndo(libvirtEntries(dataDir, root), root));
  const steps = options.undo ? removal() : [...own, ...hook];
  const none = { before: [], after: [] };
  if (root !== THIS_HOST || steps.every(({ action }) => action === "leave"))
    return { dataDir, steps, tested, ...none };
  const { before, after } =
    isHost || !options.undo ? commandsOf(options, isHost && forXen && !hasPackage) : none;
  const reload = options.libvirt && hook.length > 0 ? reloadLibvirt() : [];
  return { dataDir, steps, tested, before, after: [...after, ...reload, ...unloadCommands(steps)] };
}

async function carryOut({ dataDir, steps, before, after, tested }: Plan, root: string): Promise<void> {
  const { takeSteps } = await import("./setup/host-entries.ts");
  const { setUpSelinux } = await import("./setup/selinux.ts");
  for (const words of before) await run(words);
  try {
    takeSteps(steps, root);
  } catch (cause) {
    const { code, message } = cause as NodeJS.ErrnoException;
    if (code !== "EACCES" && code !== "EPERM" && code !== "EROFS") throw cause;
    throw new UsageError(`only root may change this host's system folders: ${message}`, { cause });
  }
  for (const words of after) await run(words);
  if (tested !== undefined) await setUpSelinux(tested, dataDir);
}

/** Throws SETUP_IN_USE if a VM runs on this host, or if libvirt's hook keeps one from starting here. */
async function refuseInUse(dataDir: string, root: string): Promise<void> {
  const { refuseNeededHook } = await import("./setup/libvirt.ts");
  const { attachedDomains } = await import("./setup/xen.ts");
  const running = await runningDomains(join(root, dataDir));
  const domains = running.length > 0 ? running : attachedDomains(root);
  if (domains.length > 0) throw new NodeError("SETUP_IN_USE", { domains });
  refuseNeededHook(dataDir, root);
}

/**
 * Returns the names of this host's running and suspended VMs. Empty if no daemon answers: without a daemon, stopping
 * Sojourn's systemd units shuts no VM down.
 */
async function runningDomains(dataDir: string): Promise<string[]> {
  const socketPath = findSocketPath({ env: { SOJOURN_DATA: dataDir } });
  const client = await ControlClient.connect({ socketPath }).catch(() => undefined);
  if (client === undefined) return [];
  try {
    const [{ host }, rows] = [await client.call("info", {}), await client.call("list", {})];
    return rows.flatMap((row) =>
      row.host === host && ["running", "suspended"].includes(row.state) ? [row.name] : [],
    );
  } finally {
    await client.close();
  }
}

/** Finds problems of this host that cannot be solved by installing files, and returns advice for them. */
async function adviceFor(dataDir: string): Promise<Finding[]> {
  const { examineDom0 } = await import("./doctor/dom0.ts");
  const { run: ask } = await import("./doctor/finding.ts");
  const findings = await examineDom0(
    { xl: "xl", program: ["sojourn"], dataDir },
    { run: ask, root: THIS_HOST },
  );
  return findings.filter(({ what, state }) => state !== "ok" && what !== "setup");
}

/** Returns the command with which systemd starts the daemon: this program, run by the same Node as now. */
function programOf({ program, root }: SetupOptions): string[] {
  if (program !== undefined) return [program];
  if (resolve(root) !== THIS_HOST)
    throw new UsageError(
      "--root needs --program: the path of this program below that root, such as /usr/local/bin/sojourn",
    );
  return [process.execPath, realpathSync(process.argv[1]!)];
}

/**
 * Returns the commands to run before and after the files are installed or removed, for example to make systemd read
 * its new units.
 */
function commandsOf({ undo }: SetupOptions, forXen: boolean): { before: string[][]; after: string[][] } {
  const hasSystemd = existsSync("/run/systemd/system");
  const reload = [
    ...(hasSystemd ? [["systemctl", "daemon-reload"]] : []),
    ...(existsSync("/run/udev/control") ? [["udevadm", "control", "--reload"]] : []),
  ];
  // Stop the units before their files are removed. Stopping `sojourn-domains` normally shuts the host's VMs down. Here
  // it finds none, because `--undo` is refused while the host has a running VM.
  if (undo) {
    // A pattern may match no unit, as on a host that an earlier version has set up.
    const stop = ["systemctl", "stop", "sojourn-domains.service", "sojourn.service", "sojourn-port*"];
    return { before: hasSystemd ? [stop] : [], after: reload };
  }
  return { before: [], after: [...reload, ...(forXen ? [["modprobe", "nbd"]] : [])] };
}

async function isConfirmed({ json }: SetupOptions): Promise<boolean> {
  return !json && isTerminal() && (await isYes("Do this?"));
}

/** Stopping a unit may wait for guests that shut down. */
const COMMAND_MS = 3_600_000;

/**
 * Runs a command. If the command fails, only prints that: the files are installed already, and the user can repeat
 * the command.
 */
async function run(words: readonly string[]): Promise<void> {
  const { runConfined } = await import("./setup/selinux.ts");
  const [command = "", ...args] = words;
  try {
    if (command === "semodule") await runConfined(words);
    else await runProgram(command, args, { timeoutMs: COMMAND_MS });
  } catch (error) {
    const { message } = error as Error;
    process.stderr.write(`sojourn: ${toType`${[command, ...args]}`}: ${printable(message)}\n`);
    process.exitCode = 1;
  }
}

function formatSteps(steps: readonly Step[], commands: readonly string[][]): string {
  const width = Math.max(0, ...steps.map(({ path }) => path.length));
  return [
    ...steps.map(
      ({ action, path, what }) =>
        `  ${action.padEnd(7)}  ${path.padEnd(width)}  ${action === "leave" ? "not ours, or in use" : what}`,
    ),
    ...commands.map((words) => `  run      ${commandLine`${words}`}`),
  ]
    .map((line) => `${printable(line)}\n`)
    .join("");
}

function nothingLeft({ undo }: SetupOptions): string {
  return undo ? "Nothing to remove." : "Nothing to do: all of it is in place.";
}

function whatNext(
  { undo, service, xen }: SetupOptions,
  { isDone, isMember }: { isDone: boolean; isMember: boolean },
): string {
  if (!isDone) return "Nothing was done; --yes does it.";
  if (undo) return "Removed.";
  if (!service && !xen) return "Done. Next: `sojourn create --from-libvirt VM`.";
  if (isMember) return "Done. If the units do not run yet: `systemctl start sojourn sojourn-domains`.";
  return "Done. Next: `sojourn init` or `sojourn join`, then `systemctl start sojourn sojourn-domains`.";
}
