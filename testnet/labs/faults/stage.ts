/** Two hosts whose connections can be broken, and the steps that all cases have in common. */

import { closeSync, openSync, readFileSync, readSync, statSync } from "node:fs";
import type { DomainRow, HopReport } from "../../../node/contract/api.ts";
import type { FaultPoint } from "../../../node/errors/fault-points.ts";
import { WasmHypervisor } from "../../../node/test-guest/wasm-hypervisor.ts";
import { Cluster, type ClusterHost } from "../../harness/cluster.ts";
import { type GuestFigures, guestFigures, guestIsFilled } from "../../harness/guest.ts";
import { isRunning, processesOf } from "../../harness/processes.ts";
import { until, within } from "../../harness/waiting.ts";

export const VBD_BYTES = 256 << 20;
export const FILL_BYTES = 24 << 20;
export const MEMORY_BYTES = 8 << 20;
/**
 * How many blocks may be in flight at a time. The number is small, so that the checks see the difference between
 * sending these blocks again and starting the whole migration again.
 */
export const IN_FLIGHT_BLOCKS = 1024;

/**
 * What the guest does. `writes`: it writes only whole blocks, as fast as it can, so none of its writes has to wait
 * for a missing block.
 */
export type Workload = "web" | "diabolical" | "idle" | "writes";

const WRITES = { workload: "idle", opsPerSecond: "unlimited", wholeBlocks: true };

/** What the caller of a migration got in the end: its report or an error. */
export type Asked = { report: HopReport } | { error: Error };

export type Actor = { name: string; id: string };

export class Stage {
  readonly cluster: Cluster;
  readonly source: ClusterHost;
  readonly destination: ClusterHost;

  private constructor(cluster: Cluster) {
    this.cluster = cluster;
    this.source = cluster.host("alpha");
    this.destination = cluster.host("beta");
  }

  static async start(): Promise<Stage> {
    const cluster = await Cluster.start({
      names: ["alpha", "beta"],
      links: "all",
      config: {
        // Use patient timings, so that no host is believed dead only because this machine is busy.
        membership: { timings: "wan" },
        migration: {
          inFlightBlocksMax: IN_FLIGHT_BLOCKS,
          // Freeze the guest while this many blocks are still missing. They are sent after the guest has moved
          // (post-copy), and this has to last long enough to be disturbed.
          remainingBlocksToFreeze: 4096,
          reconnectDelayMs: { min: 50, max: 1000 },
        },
      },
    });
    return new Stage(cluster);
  }

  stop(): Promise<void> {
    return this.cluster.stop();
  }

  get hosts(): readonly ClusterHost[] {
    return this.cluster.hosts;
  }

  /** Creates a domain on the source. Waits until its guest has filled its disk and begun its workload. */
  async perform(name: string, { workload, seed }: { workload: Workload; seed: number }): Promise<Actor> {
    const { domain } = await this.source.call("create", {
      name,
      hypervisor: "wasm",
      memoryBytes: MEMORY_BYTES,
      vbds: [{ name: "root", sizeBytes: VBD_BYTES }],
      config: JSON.stringify({
        ...(workload === "writes" ? WRITES : { workload }),
        seed,
        fillBytes: FILL_BYTES,
        touchedMemoryBytes: MEMORY_BYTES / 2,
      }),
    });
    await guestIsFilled(this.source, { domain: name, onFigures: () => {} });
    return { name, id: domain };
  }

  /** Starts a migration without waiting for its end. */
  async migrate(from: ClusterHost, to: ClusterHost, { name }: Actor): Promise<{ asked: Promise<Asked> }> {
    const asked = from.call("migrate", { domain: name, to: to.name, options: { iterationsMax: 2 } }).then(
      (report) => ({ report }),
      (error: Error) => ({ error }),
    );
    return { asked };
  }

  /** Runs a migration without a disturbance, and then lets the guest verify its data. */
  async hop(from: ClusterHost, to: ClusterHost, actor: Actor): Promise<HopReport> {
    const { asked } = await this.migrate(from, to, actor);
    const ended = await within(`${actor.name} moves from ${from.name} to ${to.name}`, asked);
    if ("error" in ended) throw ended.error;
    await this.settled(actor, { on: to });
    await this.verify(to, actor);
    return ended.report;
  }

  /** Lets the guest read back everything that it wrote. Throws if anything differs. */
  async verify(host: ClusterHost, { name }: Actor): Promise<GuestFigures> {
    const report = await within(`${name} verifies itself`, host.call("verify", { domain: name }));
    const figures = await guestFigures(host, name);
    if (!report.ok || report.errors > 0 || figures.errors > 0) {
      throw new Error(
        `the guest of ${name} found ${figures.errors} errors: ${figures.firstErrors.join("; ")}`,
      );
    }
    if ((report.blocksChecked ?? 0) * 4096 < FILL_BYTES) {
      throw new Error(`the guest of ${name} checked only ${report.blocksChecked} blocks`);
    }
    return figures;
  }

  /**
   * Waits until exactly one host runs the domain, no migration is running, and nothing of the guest is left on the
   * other host. Returns the host that runs the domain.
   */
  async settled(
    actor: Actor,
    { on }: { on?: ClusterHost } = {},
  ): Promise<{ host: ClusterHost; row: DomainRow }> {
    let last = "";
    try {
      return await until("settled", async () => {
        const seen = await Promise.all(this.hosts.map((host) => this.#row(host, actor)));
        const guests = this.guests(actor);
        last = JSON.stringify({
          rows: seen.map((row) => row && `${row.state} ${row.migration?.phase}`),
          guests,
        });
        const running = this.hosts.filter((host, index) => {
          const row = seen[index];
          return row?.host === host.hostId && row.state === "running";
        });
        const [host] = running;
        if (host === undefined || running.length > 1 || (on !== undefined && host !== on)) return undefined;
        if (seen.some((row) => row?.migration !== undefined)) return undefined;
        if (guests.length !== 1 || guests[0] !== host.name) return undefined;
        const row = seen[this.hosts.indexOf(host)]!;
        // At this point the journal and the guest's process agree on the host. Ask the guest itself, too: if it
        // answers, the NBD export of its disks exists.
        const { guest } = await host.call("show", { domain: actor.name });
        return guest?.state === "running" ? { host, row } : undefined;
      });
    } catch (cause) {
      throw new Error(`${actor.name} does not settle: ${last}`, { cause });
    }
  }

  /**
   * Returns the names of the hosts that have a process of the domain's guest. A host with several such processes is
   * in the list several times.
   */
  guests({ id }: Actor): string[] {
    return this.hosts.flatMap((host) =>
      processesOf(host.runDir)
        .filter((pid) => argumentsEndIn(pid, id))
        .map(() => host.name),
    );
  }

  /** Returns the names of the hosts on which the guest runs. This asks the guest itself, not the daemons. */
  async running({ id }: Actor): Promise<string[]> {
    const names: string[] = [];
    for (const host of this.hosts) {
      const { state } = await new WasmHypervisor({ runDir: host.runDir }).status(id);
      if (state === "running") names.push(host.name);
    }
    return names;
  }

  /**
   * Returns what `list` on the host says about the domain; undefined if it is not in the list, or the host does not
   * answer now.
   */
  async #row(host: ClusterHost, { id }: Actor): Promise<DomainRow | undefined> {
    if (!host.isUp) return undefined;
    const rows = await host.call("list", {}).catch(() => []);
    return rows.find((row) => row.id === id);
  }

  /** Resolves when the source's migration is in `phase`, or in another one for which `enough` is true. */
  async inPhase(
    actor: Actor,
    enough: (migration: NonNullable<DomainRow["migration"]>) => boolean,
  ): Promise<void> {
    await until("the migration comes to its phase", async () => {
      const row = await this.#row(this.source, actor);
      return row?.migration !== undefined && enough(row.migration) ? row : undefined;
    });
  }

  /** Ends the domain, but keeps its disks. */
  async clear({ name }: Actor, host: ClusterHost): Promise<void> {
    await host.call("destroy", { domain: name });
  }
}

/**
 * Reads in a daemon's log which fault points it reaches from now on. These are places in the code where a test can
 * cause a failure.
 */
export class FaultLog {
  readonly #path: string;
  readonly #from: number;

  constructor({ logPath }: ClusterHost) {
    this.#path = logPath;
    this.#from = statSync(logPath).size;
  }

  fired(point: FaultPoint, timeoutMs?: number): Promise<true> {
    return this.#holds(`fault point ${point} is reached`, `"point":"${point}"`, timeoutMs);
  }

  linkLost(): Promise<true> {
    return this.#holds("the link is lost", `"message":"link lost"`);
  }

  cancelAsked(): Promise<true> {
    return this.#holds("the migration has heard of the cancel", `"message":"cancel asked for"`);
  }

  #holds(what: string, text: string, timeoutMs?: number): Promise<true> {
    return until(what, () => (this.#text().includes(text) ? true : undefined), {
      ...(timeoutMs && { timeoutMs }),
    });
  }

  #text(): string {
    const size = statSync(this.#path).size - this.#from;
    if (size <= 0) return "";
    const buffer = Buffer.alloc(size);
    const fd = openSync(this.#path, "r");
    try {
      return buffer.toString("latin1", 0, readSync(fd, buffer, 0, size, this.#from));
    } finally {
      closeSync(fd);
    }
  }
}

/** Waits until both processes of a daemon have ended, because the last one still holds the sockets. */
export async function gone(pids: readonly number[]): Promise<void> {
  await until("the killed daemon is gone", () => (pids.some(isRunning) ? undefined : true));
}

function argumentsEndIn(pid: number, id: string): boolean {
  try {
    return readFileSync(`/proc/${pid}/cmdline`, "latin1")
      .split("\0")
      .some((argument) => argument.endsWith(`/${id}`));
  } catch {
    return false;
  }
}
