/**
 * The virtual disks of a VM whose own QEMU serves them: Xen's back end `qdisk`. xl can give that QEMU only files and
 * devices, so it starts on the disks' own files, while the VM is paused. It is moved to our exports before the VM may
 * run:
 *
 *     <folder>/<domain>/begin/   a link per disk: the path given to xl, the same on every host
 *                       └─ .qmp  QEMU's socket
 *     <folder>/<domain>/runs/    the same folder, renamed once QEMU is on our exports; later swaps find it here
 *
 * No QEMU starts without the first folder, so a manual `xl create` or `xl migrate`, here or on another host, fails
 * before anything runs.
 */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { mkdir, rename, rm, symlink } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { lifeOf } from "../domain-folder.ts";
import { HypervisorError } from "../errors.ts";
import type { VbdAttachment } from "../hypervisor.ts";
import { DEVICES_FOLDER } from "../kernel/udev-rules.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import type { QmpConnections } from "../qmp/qmp-connections.ts";
import { leavePlaceholders } from "../vbd-switch.ts";
import { parseXenConfig, vdevOf, type XenConfig } from "./config.ts";
import type { XenDisks } from "./xen-vbds.ts";

const BEGIN = "begin";
const RUNS = "runs";
/** The file name of QEMU's socket. No disk can have this name. */
const SOCKET = ".qmp";
const POLL_MS = 20;
/** Wait at most this long for QEMU to open its disks. xl returns earlier, as soon as QEMU reports that it runs. */
const NODES_TIMEOUT_MS = 30_000;

/** The path that xl gets for a disk. */
export function qdiskTarget(domain: string, vbd: string): string {
  return join(DEVICES_FOLDER, domain, BEGIN, vbd);
}

/** Arguments for the VM's QEMU that give it a QMP socket besides libxl's own. Tests use another `folder`. */
export function qmpArguments(domain: string, folder = DEVICES_FOLDER): readonly string[] {
  return ["-qmp", `unix:${join(folder, domain, BEGIN, SOCKET)},server=on,wait=off`];
}

/**
 * Returns the QMP socket that the VM's QEMU has once it uses our exports, and the names of the disks' block nodes.
 * Undefined for a VM without qdisks.
 */
export function qdisksOf(
  { id, config: text, vbds }: { id: string; config: string; vbds: readonly unknown[] },
  folder = DEVICES_FOLDER,
): { qmpPath: string; nodes: readonly string[] } | undefined {
  const config = parseXenConfig(text);
  if (config.backend !== "qdisk") return undefined;
  return { qmpPath: join(folder, id, RUNS, SOCKET), nodes: nodesOf(config, vbds) };
}

/** QEMU names the nodes after the guest's names for its disks. */
function nodesOf(config: XenConfig, vbds: readonly unknown[]): readonly string[] {
  return vbds.map((_, index) => `${vdevOf(config, index)}-raw`);
}

export class XenQdisks implements XenDisks {
  readonly #vbds: readonly VbdAttachment[];
  readonly #nodes: readonly string[];
  readonly #qmp: QmpConnections;
  readonly #folder: string;
  readonly #socketArgument: string;

  constructor(
    { id, vbds, config }: { id: string; vbds: readonly VbdAttachment[]; config: XenConfig },
    qmp: QmpConnections,
    folder = DEVICES_FOLDER,
  ) {
    this.#vbds = vbds;
    this.#nodes = nodesOf(config, vbds);
    this.#qmp = qmp;
    this.#folder = join(folder, id);
    this.#socketArgument = qmpArguments(id, folder)[1]!;
  }

  async attach(): Promise<void> {
    await this.detach();
    const begin = join(this.#folder, BEGIN);
    await mkdir(begin, { recursive: true, mode: 0o700 });
    for (const { name, path } of this.#vbds) await symlink(path!, join(begin, name));
  }

  attachPlaceholders(): Promise<void> {
    return this.attach();
  }

  /** Moves the VM's QEMU to our exports; the VM must be paused. A QEMU that is on them already reconnects by itself. */
  async switchToExports(): Promise<void> {
    const begin = join(this.#folder, BEGIN);
    if (!existsSync(begin)) return;
    const { client, release } = await this.#qmp.acquire(join(begin, SOCKET));
    try {
      await this.#hasNodes(client);
      await leavePlaceholders(client, this.#vbds, this.#nodes);
    } finally {
      release();
    }
    await rename(begin, join(this.#folder, RUNS));
  }

  get areThere(): boolean {
    return existsSync(this.#folder);
  }

  /**
   * There is nothing to wait for. If QEMU still has requests of a suspended VM, it sends them to our exports, which
   * soon refuse further writes. The guest repeats unanswered requests on the host where it continues.
   */
  async settled(): Promise<void> {}

  describe(): Record<string, string> {
    const [pid] = this.#processes();
    const how = pid === undefined ? "its QEMU is gone" : `QEMU, process ${pid}`;
    return Object.fromEntries(this.#vbds.map(({ name }, index) => [name, `${this.#nodes[index]} (${how})`]));
  }

  /** Kills the QEMU: it would keep a dead VM's memory while it waits for our exports. */
  async refuse(): Promise<void> {
    for (const pid of this.#processes()) {
      const isAlive = lifeOf(pid);
      if (isAlive()) process.kill(pid, "SIGKILL");
      while (isAlive()) await pause(POLL_MS);
    }
  }

  async detach(): Promise<void> {
    await this.refuse();
    await rm(this.#folder, { recursive: true, force: true });
  }

  async #hasNodes(client: QmpClient): Promise<void> {
    const deadline = performance.now() + NODES_TIMEOUT_MS;
    for (;;) {
      const there = await client.execute("query-named-block-nodes", { flat: true });
      const missing = this.#nodes.filter((name) => !there.some((node) => node["node-name"] === name));
      if (missing.length === 0) return;
      if (performance.now() > deadline) {
        const reason = `its QEMU has not opened ${missing.join(", ")}; its log is in /var/log/xen`;
        throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
      }
      await pause(POLL_MS);
    }
  }

  /** Finds the VM's QEMU processes, also one that xl has told to quit but that still waits for an export. */
  #processes(): number[] {
    return readdirSync("/proc").flatMap((name) => {
      if (!/^\d+$/.test(name)) return [];
      try {
        return readFileSync(`/proc/${name}/cmdline`, "utf8").split("\0").includes(this.#socketArgument)
          ? [Number(name)]
          : [];
      } catch {
        // The process has ended meanwhile.
        return [];
      }
    });
  }
}
