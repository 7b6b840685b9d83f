/**
 * The Linux guest of `npm run testnet -- qemu`, but on QEMU without Sojourn, for comparison. The machine, the kernel and the
 * workload are those of the `qemu` adapter, and QEMU opens the disks' files itself.
 */

import { randomUUID } from "node:crypto";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { DomainFolder } from "../../../node/hypervisors/domain-folder.ts";
import { type LaunchMode, qemuArguments } from "../../../node/hypervisors/qemu/command-line.ts";
import { NEW_CPU_MODEL, parseQemuConfig } from "../../../node/hypervisors/qemu/config.ts";
import { launchQemu } from "../../../node/hypervisors/qemu/qemu-process.ts";
import type { QmpClient } from "../../../node/hypervisors/qmp/qmp-client.ts";
import { QmpConnections, type QmpLease } from "../../../node/hypervisors/qmp/qmp-connections.ts";
import { childNode, nativeOptions, upperOptions, vbdNode } from "../../../node/hypervisors/qmp/vbd-nodes.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { Place } from "../../harness/cluster.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { isRunning } from "../../harness/processes.ts";
import { pause } from "../../harness/waiting.ts";
import { GuestConsole } from "./guest-console.ts";
import { CLIENT_KEY, SERVER_KEY, TLS_HOST } from "./tls-keys.ts";

/** `isDirect`: QEMU bypasses the host's page cache, as with `cache=none`. */
export type PlainVbd = { name: string; path: string; isDirect?: boolean };

/** `multifd` sends the memory over two connections, each with its own thread. `zstd` also compresses it there. */
export type MemoryMethod = "plain" | "multifd" | "zstd";

export const LOOPBACK: Place = { ip: "127.0.0.1", within: [] };

export type PlainOptions = {
  /** The folder of this guest. Every QEMU process gets a folder of its own in it. */
  folder: string;
  executable: string;
  acceleration: "tcg" | "kvm";
  kernelFolder: string;
  memoryBytes: number;
  /** The same settings that a domain has in `config`, but without extra arguments for QEMU. */
  config: Record<string, unknown>;
  /** Extra arguments for every QEMU process. */
  arguments?: readonly string[];
  vbds: readonly PlainVbd[];
  /** The guest boots at the first place, and each migration takes it to the next one. Loopback unless set. */
  places?: readonly Place[] | undefined;
};

/** One QEMU process and its connections. */
export type PlainQemu = {
  client: QmpClient;
  lease: QmpLease;
  pid: number;
  serialPath: string;
  folder: string;
  place: Place;
  logTail(): Promise<string>;
};

export type MemoryHop = { pauseMs: number; totalMs: number; bytes: number };

const ENDED_POLL_MS = 5;
/** How long QEMU may pause the guest to send the last part of its memory. Sojourn sets the same limit. */
export const DOWNTIME_LIMIT_MS = 20;

export class PlainGuest {
  readonly #options: PlainOptions;
  /** All QEMU processes of the guest have the same UUID: `multifd` refuses a source with another one. */
  readonly #id = randomUUID();
  readonly #qmp = new QmpConnections();
  readonly #all = new Set<PlainQemu>();
  #current: PlainQemu;
  #launched = 0;

  private constructor(options: PlainOptions) {
    this.#options = options;
    this.#current = undefined as never;
  }

  /** Boots the guest. Resolves when the program in the guest has begun its work. */
  static async boot(options: PlainOptions): Promise<PlainGuest> {
    const guest = new PlainGuest(options);
    try {
      guest.#current = await guest.launch("boot", options.vbds);
      await guest.awaitStatus();
      return guest;
    } catch (error) {
      await guest.end();
      throw error;
    }
  }

  get current(): PlainQemu {
    return this.#current;
  }

  /**
   * Starts a QEMU process for the guest. It either boots the guest, or waits for `migrate-incoming`. After a
   * migration the guest runs as soon as it can, or, with `waits`, only when it is told to.
   */
  async launch(
    mode: LaunchMode,
    vbds: readonly PlainVbd[],
    { waits = false }: { waits?: boolean } = {},
  ): Promise<PlainQemu> {
    const { executable, acceleration, kernelFolder, memoryBytes, config, arguments: further } = this.#options;
    const spec = { id: this.#id, name: "plain", memoryBytes, vbds: [], config: "" };
    // As `create` does. With QEMU's default model, an emulated Linux does twice as many requests, and no comparison holds.
    const processor = { cpuModel: NEW_CPU_MODEL };
    const { places = [LOOPBACK] } = this.#options;
    const place = places[this.#launched % places.length]!;
    const folder = new DomainFolder({ runDir: this.#options.folder, id: `q${this.#launched++}` });
    await folder.create(spec.id, { mode, spec });
    const args = qemuArguments(
      spec,
      parseQemuConfig(
        JSON.stringify({
          ...processor,
          ...config,
          arguments: [...(further ?? []), ...vbds.flatMap(vbdArguments)],
        }),
      ),
      { folder, host: { executable, acceleration, kernelFolder, extraArguments: true }, mode },
    );
    const { pid, lease } = await launchQemu(folder, {
      executable: await programAt(place, { executable, folder: folder.path }),
      args: waits ? args : args.filter((argument) => argument !== "-S"),
      qmp: this.#qmp,
      onExit: () => {},
    });
    const qemu = {
      client: lease.client,
      lease,
      pid,
      serialPath: folder.serialPath,
      folder: folder.path,
      place,
      logTail: () => folder.logTail(),
    };
    this.#all.add(qemu);
    return qemu;
  }

  /** From now on uses `qemu` as the guest's process. Ends the previous one. */
  async moveTo(qemu: PlainQemu): Promise<void> {
    const before = this.#current;
    this.#current = qemu;
    await this.#quit(before);
  }

  /**
   * Migrates only the guest's memory, with QEMU alone. Both processes use the same disk files. `isEncrypted`: sends
   * the memory over TLS; the guest must have been booted with `tlsArguments`. `isOverTcp`: instead of a Unix socket.
   */
  async migrateMemory({
    isEncrypted = false,
    isOverTcp = false,
    method = "plain",
  }: {
    isEncrypted?: boolean;
    isOverTcp?: boolean;
    method?: MemoryMethod;
  } = {}): Promise<MemoryHop> {
    const begunMs = performance.now();
    const source = this.#current;
    const destination = await this.launch("incoming", this.#options.vbds);
    const uri = isOverTcp
      ? `tcp:${destination.place.ip}:${(await freePorts(1))[0]}`
      : `unix:${join(destination.folder, "stream")}`;
    await useMemoryMethod(method, [source, destination]);
    await destination.client.execute("migrate-set-parameters", {
      "tls-creds": isEncrypted ? SERVER_KEY : "",
    });
    await destination.client.execute("migrate-incoming", { uri });
    const parameters = { "tls-creds": isEncrypted ? CLIENT_KEY : "", "tls-hostname": TLS_HOST };
    const hop = await migrate({ source, destination, uri, parameters });
    await this.moveTo(destination);
    return { ...hop, totalMs: performance.now() - begunMs };
  }

  /** Pauses the guest's process, so that another guest's migration has the machine to itself. */
  rest(): void {
    process.kill(this.#current.pid, "SIGSTOP");
  }

  wake(): void {
    process.kill(this.#current.pid, "SIGCONT");
  }

  async awaitStatus(): Promise<void> {
    const console = await GuestConsole.open(this.#current.serialPath);
    try {
      await console.next(({ type }) => type === "status");
    } finally {
      console.close();
    }
  }

  /** The number of errors that the guest has found in its disks and its memory. */
  async verify(): Promise<number> {
    const console = await GuestConsole.open(this.#current.serialPath);
    try {
      console.say("verify");
      return (await console.next(({ type }) => type === "verified")).errors ?? Number.NaN;
    } finally {
      console.close();
    }
  }

  async end(): Promise<void> {
    for (const qemu of this.#all) await this.#quit(qemu);
  }

  async #quit(qemu: PlainQemu): Promise<void> {
    this.#all.delete(qemu);
    if (isRunning(qemu.pid)) process.kill(qemu.pid, "SIGKILL");
    while (isRunning(qemu.pid)) await pause(ENDED_POLL_MS);
    qemu.lease.release();
  }
}

/** Returns a program that runs QEMU at `place`, with the same process id. */
async function programAt(
  { within }: Place,
  { executable, folder }: { executable: string; folder: string },
): Promise<string> {
  if (within.length === 0) return executable;
  const path = join(folder, "qemu");
  await writeFile(path, `#!/bin/sh\nexec ${within.join(" ")} '${executable}' "$@"\n`, { mode: 0o755 });
  return path;
}

/** Sets how the next migration sends the memory. */
export async function useMemoryMethod(method: MemoryMethod, ends: readonly PlainQemu[]): Promise<void> {
  if (method === "plain") return;
  const capabilities = [{ capability: "multifd", state: true }];
  for (const { client } of ends) {
    await client.execute("migrate-set-capabilities", { capabilities });
    if (method === "zstd") await client.execute("migrate-set-parameters", { "multifd-compression": "zstd" });
  }
}

/** Migrates the guest with pre-copy to a QEMU that waits at `uri`. Resolves when the guest runs there. */
export async function migrate({
  source,
  destination,
  uri,
  parameters = {},
}: {
  source: PlainQemu;
  destination: PlainQemu;
  uri: string;
  parameters?: Record<string, string>;
}): Promise<Pick<MemoryHop, "pauseMs" | "bytes">> {
  let stoppedAtMs = Number.NaN;
  const stopListening = source.client.onEvent(({ event, timestampMs }) => {
    if (event === "STOP") stoppedAtMs = timestampMs;
  });
  try {
    const capabilities = [{ capability: "events", state: true }];
    await source.client.execute("migrate-set-capabilities", { capabilities });
    await source.client.execute("migrate-set-parameters", {
      "max-bandwidth": 0,
      "downtime-limit": DOWNTIME_LIMIT_MS,
      ...parameters,
    });
    const resumed = destination.client.nextEvent("RESUME");
    // This line only avoids an unhandled rejection: the source's error comes first.
    resumed.catch(() => undefined);
    const isOver = ({ status }: Readonly<Record<string, unknown>>): boolean =>
      ["completed", "failed", "cancelled"].includes(status as string);
    const over = source.client.nextEvent("MIGRATION", { matches: isOver });
    await source.client.execute("migrate", { uri });
    const { data } = await over;
    const info = await source.client.execute("query-migrate");
    if (data.status !== "completed")
      throw new Error(`QEMU's migration is ${data.status}: ${info["error-desc"]}`);
    const { timestampMs } = await resumed;
    return { pauseMs: timestampMs - stoppedAtMs, bytes: info.ram?.transferred ?? Number.NaN };
  } catch (error) {
    const [here, there] = await Promise.all([source.logTail(), destination.logTail()]);
    throw new Error(`${messageOf(error)}\nthe source's log: ${here}\nthe destination's log: ${there}`);
  } finally {
    stopListening();
  }
}

/**
 * Returns the arguments with which QEMU opens a disk. They are the same that Sojourn's domains have between
 * migrations.
 */
export function vbdArguments({ name, path, isDirect }: PlainVbd, index: number): string[] {
  const node = vbdNode(index);
  const child = childNode(node);
  const cached = nativeOptions(child, { path, isDevice: false });
  const file = isDirect ? { ...cached, cache: { direct: true }, aio: "native" } : cached;
  return [
    ...["-blockdev", JSON.stringify(file)],
    ...["-blockdev", JSON.stringify(upperOptions(node, child))],
    "-device",
    `virtio-blk-pci,id=${node}-device,drive=${node},serial=${name},write-cache=on,werror=stop,rerror=stop,bootindex=${index + 1}`,
  ];
}
