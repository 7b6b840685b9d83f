/**
 * The checks of `sojourn doctor` that are not about hypervisors or disks: Node, configuration, clock and network.
 * Every check ends within seconds.
 */

import { createSocket } from "node:dgram";
import { readdir, readFile } from "node:fs/promises";
import { createServer } from "node:net";
import { networkInterfaces } from "node:os";
import { join, resolve } from "node:path";
import { type NodeConfig, parseConfig } from "../../config/config.ts";
import { loadConfig } from "../../config/config-file.ts";
import { configFile } from "../../config/data-folder.ts";
import { warningsOfHooks } from "../../config/hooks-folder.ts";
import { hostPaths } from "../../config/host-paths.ts";
import { parseListen } from "../../config/listen.ts";
import { warningsOfPrograms } from "../../config/open-programs.ts";
import { ControlClient } from "../../contract/client.ts";
import { NodeError } from "../../errors/errors.ts";
import { marksFolder } from "../../hypervisors/marks.ts";
import { runConfined } from "../setup/selinux.ts";
import { examineClosedPorts } from "./closed-ports.ts";
import { examineDom0 } from "./dom0.ts";
import { type Finding, RUN_TIMEOUT_MS, type Run, run } from "./finding.ts";
import { examineHypervisors, SYSTEM_PATHS } from "./hypervisors.ts";
import { examineKeptMemory, examineLeftOver } from "./left-over.ts";
import { examineLibvirt } from "./libvirt.ts";
import { examineNetworks, networksAt } from "./networks.ts";
import { examineSelinux } from "./selinux.ts";
import { examineService, examineSettings } from "./service.ts";
import { examineMount, examineStorage } from "./storage.ts";
import { examineVolumes } from "./volumes.ts";

/** Enough for 1 Gbit/s with a round trip of 100 ms, also before Linux 6.6, which uses only half of the setting. */
const RECEIVED_AT_ONCE_MIN = 25_000_000;
const SETTING = "net.ipv4.tcp_rmem";
/** The minimum and the default are the kernel's own values; only the maximum matters here. */
const WANTED = "4096 131072 33554432";

const NODE_MAJOR = 24;
const NODE_MAJOR_MIN = 20;
const MDNS = { group: "224.0.0.251", port: 5353 };

/**
 * Checks the host's settings, clock and network. `socketPath` is the path of the daemon's socket, if it is not the
 * one in the configuration.
 */
export async function examineHost(
  dataDir: string,
  { socketPath: named }: { socketPath?: string } = {},
): Promise<Finding[]> {
  // All other findings would be those of a new host with the default settings.
  const unmounted = examineMount(dataDir, "/");
  if (unmounted !== undefined) return [examineNode(process.versions.node), unmounted];
  const { config, findings } = await readConfig(dataDir);
  const paths = hostPaths(dataDir);
  const socketPath = named ?? config.api.socketPath;
  const isUp = await isDaemonUp(socketPath);
  const unit = { program: ["sojourn"], dataDir };
  const [hypervisors, dom0, storage, clock, control, data, mdns, far] = await Promise.all([
    Promise.all([
      examineHypervisors(config, { run, paths: SYSTEM_PATHS }),
      examineVolumes("Xen", config.xen),
      examineLibvirt({ ...config.libvirt, dataDir: resolve(dataDir), socketPath }),
      examineSelinux({ ...config.libvirt, dataDir: resolve(dataDir), root: "/", run: runConfined }),
    ]).then((findings) => findings.flat()),
    examineDom0({ xl: config.xen.xl, ...unit }, { run, root: "/" }),
    examineStorage({ dataDir, metadataFolder: paths.metadata }).then(async (found) => {
      const leftOver = await examineLeftOver(config.api.socketPath);
      return [...found, ...leftOver, ...(await examineKeptMemory(paths))];
    }),
    examineClock(run),
    examinePort("control.listen", config.control.listen, { isUp }),
    examinePort("data.listen", config.data.listen, { isUp }),
    examineMdns({ isOn: config.discovery.mdns }),
    examineFarLinks({ isFar: config.membership.timings === "wan", root: "/" }),
  ]);
  const service = dom0.length > 0 ? [] : await examineService(unit, "/");
  const daemon = isUp ? `answers at ${socketPath}` : "none runs on this data folder";
  return [
    examineNode(process.versions.node),
    ...findings,
    ...(await warningsOfHooks(config)).map(
      (warning): Finding => ({ what: "hooks", state: "limited", ...warning }),
    ),
    ...(await warningsOfPrograms(config)).map(
      (warning): Finding => ({ what: "programs", state: "limited", ...warning }),
    ),
    { what: "daemon", state: "ok", found: daemon },
    ...storage,
    ...hypervisors,
    ...dom0,
    ...service,
    ...(await examineSettings("/")),
    clock,
    ...(await examineVirtualHost(dataDir, { run, root: "/" })),
    control,
    data,
    ...(await examineClosedPorts(config)),
    mdns,
    ...far,
    ...(await examineNetworks(isUp ? await networksAt(socketPath) : [], { run, root: "/" })),
  ];
}

export function examineNode(version: string): Finding {
  const what = "Node";
  const major = Number.parseInt(version, 10);
  if (major >= NODE_MAJOR) return { what, state: "ok", found: version };
  const remedy = `Node ${NODE_MAJOR}, which comes as the npm package \`node\` with \`npm ci\``;
  const isTooOld = major < NODE_MAJOR_MIN;
  const costs = isTooOld
    ? "the daemon cannot start on this host"
    : `not tested: the tests run on Node ${NODE_MAJOR}`;
  return { what, state: isTooOld ? "missing" : "limited", found: version, costs, remedy, isNeeded: isTooOld };
}

/**
 * Reads the host's configuration. If there is no valid one, uses the defaults, so that the other checks still
 * run.
 */
async function readConfig(dataDir: string): Promise<{ config: NodeConfig; findings: Finding[] }> {
  const what = "configuration";
  try {
    const { config, warnings, hasFile } = await loadConfig(dataDir);
    if (warnings.length > 0)
      return { config, findings: warnings.map((warning) => ({ what, state: "limited", ...warning })) };
    if (hasFile) return { config, findings: [{ what, state: "ok", found: configFile(dataDir) }] };
    const none: Finding = { what, state: "ok", found: "none: the defaults apply", remedy: "sojourn init" };
    return { config, findings: [none] };
  } catch (error) {
    const found = error instanceof NodeError ? error.message : String(error);
    const remedy = "correct the file; `sojourn init --reference` explains every option";
    const costs = "the daemon cannot start on this host";
    const finding: Finding = { what, state: "missing", found, costs, remedy, isNeeded: true };
    return { config: parseConfig({ dataDir }, "defaults"), findings: [finding] };
  }
}

async function isDaemonUp(socketPath: string): Promise<boolean> {
  try {
    const client = await ControlClient.connect({ socketPath, signal: AbortSignal.timeout(RUN_TIMEOUT_MS) });
    await client.close();
    return true;
  } catch {
    return false;
  }
}

export async function examineClock(ask: Run): Promise<Finding> {
  const what = "clock";
  const now = new Date().toISOString();
  const systemd = (await ask("timedatectl", ["show", "-p", "NTPSynchronized", "--value"]))?.trim();
  const chrony = systemd === "yes" ? undefined : await ask("chronyc", ["-c", "tracking"]);
  const isSynchronised = systemd === "yes" || (chrony !== undefined && !chrony.includes("Not synchronised"));
  if (isSynchronised) return { what, state: "ok", found: `${now}, kept by the network's time` };
  return {
    what,
    state: "limited",
    found: systemd === "no" ? `${now}, not synchronised` : `${now}; no service here says whether it is right`,
    costs:
      "invitations expire too early or too late. With a clock over ten minutes off, `sojourn list` misses VMs of other hosts; over a day ahead, other hosts do not see this one. A VM's ownership does not depend on the clock",
    remedy: "timedatectl set-ntp true, or chrony",
  };
}

export async function examinePort(
  option: string,
  listen: string,
  { isUp }: { isUp: boolean },
): Promise<Finding> {
  const what = option;
  const { host, port } = parseListen(listen)!;
  const isLocal = host.startsWith("127.") || host === "::1";
  const reason = isUp ? undefined : await listenError({ host, port });
  const remedy = `set ${option} in config.json to an address of this host and a free port`;
  const costs = "the daemon cannot start on this host";
  if (reason === "EADDRINUSE") {
    const found = `${listen} is in use, and not by this folder's daemon`;
    return { what, state: "missing", found, costs, remedy, isNeeded: true };
  }
  if (reason !== undefined) {
    return {
      what,
      state: "missing",
      found: `${listen} cannot be listened on (${reason})`,
      costs,
      remedy,
      isNeeded: true,
    };
  }
  const found = `${listen} ${isUp ? "is the daemon's" : "is free"}`;
  if (!isLocal) return { what, state: "ok", found };
  return { what, state: "limited", found, costs: "only hosts on this machine reach it", remedy };
}

function listenError(address: { host: string; port: number }): Promise<string | undefined> {
  return new Promise((resolve) => {
    const server = createServer();
    server.once("error", ({ code }: NodeJS.ErrnoException) => resolve(code ?? "error"));
    server.listen(address, () => server.close(() => resolve(undefined)));
  });
}

async function examineMdns({ isOn }: { isOn: boolean }): Promise<Finding> {
  const what = "mDNS";
  if (!isOn) {
    return { what, state: "ok", found: "off; `sojourn join` names a member, and members tell of each other" };
  }
  const isLinked = Object.values(networkInterfaces())
    .flatMap((addresses) => addresses ?? [])
    .some(({ internal, family }) => !internal && family === "IPv4");
  const reason = isLinked ? await multicastError() : "this host has only a loopback interface";
  if (reason === undefined) return { what, state: "ok", found: "on" };
  const costs = "this host does not find members on the local network by itself";
  const remedy = "let UDP port 5353 through; or name members with discovery.seeds";
  return { what, state: "missing", found: `on, but it does not work (${reason})`, costs, remedy };
}

function multicastError(): Promise<string | undefined> {
  return new Promise((resolve) => {
    const socket = createSocket({ type: "udp4", reuseAddr: true });
    const over = (reason: string | undefined): void => {
      socket.close();
      resolve(reason);
    };
    socket.once("error", ({ code }: NodeJS.ErrnoException) => over(code ?? "error"));
    socket.bind(MDNS.port, () => {
      try {
        socket.addMembership(MDNS.group);
        over(undefined);
      } catch (error) {
        over((error as NodeJS.ErrnoException).code ?? "error");
      }
    });
  });
}

/**
 * Checks whether TCP's receive buffer is large enough for fast links with a long round trip. `isFar`: whether this
 * host belongs to a cluster of several sites. `root`: the folder in which `proc` is.
 */
export async function examineFarLinks({ isFar, root }: { isFar: boolean; root: string }): Promise<Finding[]> {
  if (!isFar) return [];
  const text = await readFile(join(root, "proc/sys/net/ipv4/tcp_rmem"), "latin1").catch(() => "");
  const bytes = Number(text.trim().split(/\s+/)[2]);
  if (!Number.isFinite(bytes)) return [];
  const what = "far links";
  const found = `TCP receives up to ${Math.round(bytes / (1 << 20))} MiB at once`;
  if (bytes >= RECEIVED_AT_ONCE_MIN) return [{ what, state: "ok", found }];
  return [
    {
      what,
      state: "limited",
      found,
      costs: "migrations from distant hosts cannot use the full speed of a fast link",
      remedy: `sysctl -w ${SETTING}="${WANTED}"; a file in /etc/sysctl.d keeps it`,
    },
  ];
}

/**
 * Warns if this host has VMs with automatic failover and is itself a VM: pausing it stops the clock of its leases.
 * `root`: the folder in which `proc` is.
 */
export async function examineVirtualHost(
  dataDir: string,
  { run, root }: { run: Run; root: string },
): Promise<Finding[]> {
  const marks = await readdir(marksFolder(dataDir)).catch(() => []);
  if (marks.length === 0) return [];
  // On a physical machine this program fails, and `kind` is undefined.
  const kind = (await run("systemd-detect-virt", ["--vm"]))?.trim();
  const capabilities = await readFile(join(root, "proc/xen/capabilities"), "latin1").catch(() => "");
  if (!kind || (kind === "xen" && capabilities.includes("control_d"))) return [];
  return [
    {
      what: "restarts",
      state: "limited",
      found: `this host is a virtual machine (${kind}), and has VMs with automatic failover`,
      costs: "after a pause of this host, such a VM can run twice until the host reaches a voter",
      remedy: "`sojourn drain` before you pause or save this host; or run these VMs on a physical one",
    },
  ];
}
