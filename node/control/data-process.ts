/**
 * Starts the data process, a child of the control process that serves the guests' disks and moves their data,
 * and restarts it when it dies. Guests survive its death, and migrations resume from the journal.
 */

import { type ChildProcess, fork } from "node:child_process";
import { fileURLToPath } from "node:url";
import { assert } from "../../protocol/errors.ts";
import { DATA_THREADS_ENVIRONMENT } from "../../storage/files/disk-threads.ts";
import type { NodeConfig } from "../config/config.ts";
import type { MigrationSummary } from "../contract/api.ts";
import { NodeError } from "../errors/errors.ts";
import { xenRole } from "../hypervisors/xen/dom0.ts";
import type { ControlSide, DataFailure, DataReady } from "../ipc/control-side.ts";
import type { DataSide } from "../ipc/data-side.ts";
import type { LeaseSide } from "../ipc/lease-side.ts";
import type { Log } from "../system/log.ts";
import { asDiskServer } from "../system/memory-pressure.ts";
import { childPort, Rpc, RpcError } from "../system/rpc.ts";
import type { AdmissionSnapshot } from "../transport/cluster-keys.ts";
import { type OuterAddress, withOuter } from "../transport/own-addresses.ts";
import { DataReads } from "./data-reads.ts";

/** Node's flags for the data process. They decide how fast it can send and receive. */
export const DATA_PROCESS_FLAGS: readonly string[] = [
  // Keep V8's area for new objects small, so that V8 cleans it often. Only that frees the buffers that each
  // encrypted record leaves outside the heap; with the default size, V8 does slow full collections instead
  // (measured: the small area gives 1.8 times the throughput).
  "--max-semi-space-size=1",
  // Do a full collection of garbage only when V8's heap has grown to twice the size of the live data, buffers included.
  // With V8's defaults, a migration's buffers cause three full collections a second, and each one delays the guest.
  // With a higher limit, dead buffers pile up to several hundred MiB.
  "--external-memory-accounted-in-global-limit",
  "--heap-growing-percent=100",
  "--disable-warning=ExperimentalWarning",
];

const RESTART_DELAY_MS = 500;
/**
 * Maximum number of restarts in a row after the data process has died. Then the daemon gives up, and an operator has to
 * look.
 */
const RESTARTS_MAX = 5;

export type DataProcessOptions = {
  config: NodeConfig;
  onChanged(domain: string): void;
  onProgress(domain: string, progress: MigrationSummary): void;
  /** Called when the data process's addresses change. */
  onAddresses(): void;
  /** A further address of the data process, unless `data.announce` is set. */
  outerAddress?: OuterAddress;
  /** Called when the data process has died so often in a row that it is not restarted any more. */
  onFailure(error: Error): void;
};

export class DataProcess {
  readonly #log: Log;
  readonly #served: ControlSide;
  readonly #options: DataProcessOptions;
  readonly #reads = new DataReads();
  #child: ChildProcess | undefined;
  #rpc: Rpc | undefined;
  /** The most recently spawned data process, which may not be ready yet. */
  #newest: Rpc | undefined;
  #addresses: readonly string[] = [];
  #narrowPaths: readonly string[] = [];
  #stopping = false;
  #failures = 0;
  #restarts = 0;
  #downSinceMs: number | undefined;

  constructor({ log, ...served }: { log: Log } & ControlSide, options: DataProcessOptions) {
    this.#log = log;
    this.#served = served;
    this.#options = options;
  }

  get pid(): number | undefined {
    return this.#child?.pid;
  }

  /** How often the data process has died. */
  get restarts(): number {
    return this.#restarts;
  }

  /** How long no data process has been ready; 0 while one is. */
  get downMs(): number {
    return this.#downSinceMs === undefined ? 0 : performance.now() - this.#downSinceMs;
  }

  /** The addresses at which this host accepts disk and memory data from other hosts. */
  addresses(): readonly string[] {
    const { config, outerAddress } = this.#options;
    return withOuter(this.#addresses, config.data.announce === undefined ? outerAddress?.() : undefined);
  }

  /** IP addresses whose network path drops large packets (an MTU problem). */
  narrowPaths(): readonly string[] {
    return this.#narrowPaths;
  }

  /**
   * The data process's methods, to be called from this process. Use it after `start`. While the data process
   * restarts, every call fails with RPC_CLOSED. While it waits for a disk, reads fail with DATA_PROCESS_SILENT.
   */
  service(): DataSide {
    assert(this.#rpc !== undefined, "the data process is asked before it has started");
    return this.#reads.of(this.#rpc.remote<DataSide>(["service"]) as unknown as DataSide);
  }

  /**
   * The data process's methods for leases. They work even before that process is ready, so that guests do not wait for
   * its start. Use this after `start` has been called. Calls fail while there is no data process.
   */
  leases(): LeaseSide {
    assert(this.#newest !== undefined, "the data process is asked before it has started");
    return this.#newest.remote<LeaseSide>(["leases"]);
  }

  /** Tells the data process which hosts may connect to it. It cuts the connections of all others. */
  admit(snapshot: AdmissionSnapshot): void {
    this.#rpc?.notify("admission", snapshot);
  }

  /**
   * Starts the data process. Resolves when it listens for other hosts and serves its VMs' disks. Rejects with the data
   * process's own error message.
   */
  async start(): Promise<void> {
    // In the build, main.js lies beside this file.
    const main = import.meta.url.endsWith(".ts") ? "../data/main.ts" : "./main.js";
    const file = fileURLToPath(new URL(main, import.meta.url));
    const start = (): ChildProcess =>
      fork(file, [], {
        execArgv: [...DATA_PROCESS_FLAGS],
        serialization: "advanced",
        env: {
          ...process.env,
          ...DATA_THREADS_ENVIRONMENT,
          SOJOURN_DATA_CONFIG: JSON.stringify(this.#options.config),
        },
        stdio: ["ignore", "inherit", "inherit", "ipc"],
      });
    const child = xenRole() === "dom0" ? asDiskServer(start) : start();
    this.#child = child;
    const ready = Promise.withResolvers<void>();
    const rpc = new Rpc(childPort(child), this.#served);
    this.#newest = rpc;
    rpc.onNotice<DataReady>("ready", (message) => {
      this.#addresses = message.addresses;
      ready.resolve();
    });
    rpc.onNotice<DataFailure>("failed", ({ code, message, detail }) =>
      ready.reject(new RpcError(code, message, { detail })),
    );
    rpc.onNotice<DataReady>("addresses", ({ addresses }) => {
      this.#addresses = addresses;
      this.#options.onAddresses();
    });
    rpc.onNotice<readonly string[]>("narrow", (ips) => {
      this.#narrowPaths = ips;
    });
    rpc.onNotice<string>("changed", (domain) => this.#options.onChanged(domain));
    rpc.onNotice<{ domain: string; progress: MigrationSummary }>("progress", ({ domain, progress }) =>
      this.#options.onProgress(domain, progress),
    );
    // This event means that the process could not be started. Only log it here, because a "close" event follows.
    child.on("error", (error) => this.#log.error("the data process reported an error", { error }));
    // Wait for "close", not for "exit": after "exit", the process's last message may still be unread.
    child.once("close", (code, signal) => {
      ready.reject(
        new NodeError("INTERNAL", { reason: `the data process exited while starting (${signal ?? code})` }),
      );
      this.#ended(child, `${signal ?? code}`);
    });
    // Do not call the data process before it is ready. Its own calls to this process are answered from the
    // beginning.
    await ready.promise;
    this.#rpc = rpc;
    this.#downSinceMs = undefined;
    // Send the list of admitted hosts again: it may have changed since the data process asked for it at its
    // start.
    this.admit(await this.#served.admission());
    this.#failures = 0;
  }

  async stop(): Promise<void> {
    this.#stopping = true;
    const child = this.#child;
    if (child === undefined || child.exitCode !== null || child.signalCode !== null) return;
    const exited = new Promise<void>((resolve) => child.once("exit", () => resolve()));
    if (this.#rpc !== undefined)
      await this.service()
        .stop()
        .catch(() => undefined);
    if (child.connected) child.disconnect();
    await exited;
  }

  #ended(child: ChildProcess, how: string): void {
    // Restart the data process only if it was ready once. Otherwise it would fail again, and `start` has already
    // rejected with the reason.
    if (this.#child !== child || this.#stopping || this.#rpc === undefined) return;
    this.#failures += 1;
    this.#restarts += 1;
    this.#downSinceMs ??= performance.now();
    this.#log.error("the data process died; disk I/O through the daemon waits for its restart", {
      how,
      failures: this.#failures,
    });
    if (this.#failures > RESTARTS_MAX) {
      this.#options.onFailure(
        new NodeError("INTERNAL", { reason: "the data process keeps crashing, and is not restarted again" }),
      );
      return;
    }
    setTimeout(() => {
      if (!this.#stopping) this.start().catch((error: unknown) => this.#notBegun(child, error));
    }, RESTART_DELAY_MS * this.#failures);
  }

  #notBegun(before: ChildProcess, error: unknown): void {
    this.#log.error("restart", { error });
    // Normally the end of the process, its "close" event, causes the next restart. Here the system could not even
    // create the process, so there will be no such event. Act as if the process had ended, so that there is a next
    // attempt.
    if (this.#child === before) this.#ended(before, "it could not be started");
  }
}
