/** `sojourn down`: ends this host's daemon, and lists the VMs that run on without it. */

import { readdirSync } from "node:fs";
import { setTimeout as pause } from "node:timers/promises";
import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { DomainDetail, DomainRow, HostInfo } from "../contract/api.ts";
import { ControlClient } from "../contract/client.ts";
import { NodeError } from "../errors/errors.ts";
import { startTimeOf } from "../system/process-start.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";

const POLL_MS = 50;

/** How long a daemon has to answer whether one of its sockets is its control socket. */
const ANSWER_TIMEOUT_MS = 10_000;

type DownOptions = ApiOptions & { ifUnneeded?: boolean; all?: boolean };

/**
 * The result of `sojourn down`. `running`: the VMs that run on without the daemon. `waiting`: those among them whose
 * disks the daemon serves. Their reads and writes wait until a daemon runs again.
 */
type DownReport = {
  host: string;
  hostName: string;
  pid: number;
  running: readonly string[];
  waiting: readonly string[];
  /** The running VMs with automatic failover: their leases expire without the daemon. Absent if there are none. */
  leased?: readonly string[];
  /** The VMs that were handed over to another host, which still needs this daemon. Absent if there are none. */
  handedOver?: readonly string[];
};

export function addDown(program: Command): void {
  addApiCommand(program, "down", {
    summary: "end this host's daemon; VMs without failover run on, and `sojourn up` takes them over again",
    example: "sojourn down",
  })
    .option(
      "--if-unneeded",
      "refuse while the disk I/O of a running VM goes through the daemon, or the VM needs a lease",
    )
    .option("--all", "end every daemon of this machine that runs this program, whatever its data folder is")
    .action(down);
}

async function down(options: DownOptions): Promise<void> {
  const addresses = options.all ? await addressesOfDaemons() : [options.address];
  const reports: DownReport[] = [];
  // Ask all daemons before the first one ends, so that a refusal changes nothing.
  for (const address of addresses) reports.push(await withClient(at(address), reportOf));
  const needing = reports.flatMap(({ waiting }) => waiting);
  if (options.ifUnneeded && needing.length > 0) throw new NodeError("DAEMON_NEEDED", { domains: needing });
  const domains = reports.flatMap(({ handedOver = [] }) => handedOver);
  if (options.ifUnneeded && domains.length > 0)
    throw new NodeError("DAEMON_NEEDED", { domains, isHandedOver: true });
  const [domain] = reports.flatMap(({ leased = [] }) => leased);
  if (options.ifUnneeded && domain !== undefined) {
    const remedy = `${toType`sojourn migrate ${domain} HOST`} moves the VM away first`;
    throw new NodeError("DOMAIN_GUARDED", {
      domain,
      reason: "its guest would be powered off once this daemon has left",
      remedy,
    });
  }
  for (const [index, { pid }] of reports.entries()) {
    const isRunning = watched(pid);
    await withClient(at(addresses[index]), (client) => client.call("stop-daemon", {}));
    // Poll, because the system reports a process's end only to its parent.
    while (isRunning()) await pause(POLL_MS);
  }
  if (options.all) printResult(options, { daemons: reports }, () => reports.map(toText).join(""));
  else printResult(options, reports[0]!, toText);
}

function at(address: string | undefined): ApiOptions {
  return address === undefined ? {} : { address };
}

/** Returns the control sockets of all daemons of this machine that run this program. */
async function addressesOfDaemons(): Promise<string[]> {
  const { socketsOfDaemons } = await import("./daemons-here.ts");
  const addresses: string[] = [];
  for (const paths of socketsOfDaemons()) {
    const answers = await Promise.all(paths.map(isControlSocket));
    // If none of the daemon's sockets answers, take the first: connecting to it then fails with a proper error.
    addresses.push(paths[answers.indexOf(true)] ?? paths[0]!);
  }
  return addresses;
}

async function isControlSocket(socketPath: string): Promise<boolean> {
  try {
    const signal = AbortSignal.timeout(ANSWER_TIMEOUT_MS);
    const client = await ControlClient.connect({ socketPath, signal });
    return await client
      .call("info", {}, { signal })
      .then(
        () => true,
        () => false,
      )
      .finally(() => client.close());
  } catch {
    return false;
  }
}

async function reportOf(client: ControlClient): Promise<DownReport> {
  const { host, hostName, pid }: HostInfo = await client.call("info", {});
  const rows: readonly DomainRow[] = await client.call("list", {});
  const running = rows.filter((row) => row.host === host && isUp(row)).map(({ name }) => name);
  const waiting: string[] = [];
  for (const name of running) if (await isServed(client, name)) waiting.push(name);
  const leased = rows
    .filter(({ name, restart }) => restart && running.includes(name))
    .map(({ name }) => name);
  const handedOver = rows.filter((row) => isHandedOver(row, hostName)).map(({ name }) => name);
  return {
    host,
    hostName,
    pid,
    running,
    waiting,
    ...(leased.length > 0 && { leased }),
    ...(handedOver.length > 0 && { handedOver }),
  };
}

/** Whether the VM migrates from this host, and its destination still waits for the handover or for blocks. */
function isHandedOver({ migration }: DomainRow, hostName: string): boolean {
  return migration?.fromName === hostName && ["handing-over", "post-copy"].includes(migration.phase);
}

/** Whether the VM's disks are served by the daemon. If not, its hypervisor has opened them itself. */
async function isServed(client: ControlClient, domain: string): Promise<boolean> {
  const { vbdFiles = [] }: DomainDetail = await client.call("show", { domain });
  return vbdFiles.some(({ attachment }) => !attachment.endsWith("native"));
}

function isUp({ state }: DomainRow): boolean {
  return state === "running" || state === "suspended";
}

/**
 * Returns a function that tells whether the process still runs. A zombie does not: in a container without an init, no
 * process ever reaps it.
 */
function watched(pid: number): () => boolean {
  const startTime = startTimeOf(pid);
  // With the mount option `hidepid`, /proc does not show the processes of other users.
  if (startTime === undefined) return () => exists(pid);
  // The main thread is a zombie before the other threads have ended and closed the files.
  return () => startTimeOf(pid) === startTime || (startTimeOf(pid) === undefined && threadCountOf(pid) > 1);
}

function threadCountOf(pid: number): number {
  try {
    return readdirSync(`/proc/${pid}/task`).length;
  } catch {
    return 0;
  }
}

function exists(pid: number): boolean {
  try {
    process.kill(pid, 0);
    return true;
  } catch (error) {
    // EPERM means that the process exists, but belongs to another user.
    return (error as NodeJS.ErrnoException).code === "EPERM";
  }
}

function toText({ hostName, running, waiting, leased, handedOver }: DownReport): string {
  const unfinished =
    handedOver === undefined
      ? ""
      : `the migration of ${handedOver.join(", ")} has not finished: the guest may hang until this daemon runs again\n`;
  const ended = `the daemon of ${hostName} has ended\n${unfinished}`;
  if (running.length === 0) return ended;
  const waits =
    waiting.length === 0 ? "" : `; disk I/O of ${waiting.join(", ")} waits until the daemon runs again`;
  const ends =
    leased === undefined
      ? ""
      : `unless the daemon is started within seconds, the fencing process powers off ${leased.join(", ")}, for a failover to another host\n`;
  return `${ended}still running without it: ${running.join(", ")}${waits}\n${ends}`;
}
