/**
 * Three whole data processes in the test's process: alpha, beta and gamma. They run by themselves, as in a daemon, and a test
 * calls what a control process would call. A test writes to a VM's disks in place of its guest.
 *
 *    const { alpha, beta } = await startHosts();
 *    const id = await alpha.create();
 *    await alpha.write(id, { block: 3, byte: 7 });
 *    await alpha.protect(id, beta);
 *    await alpha.migrate(id, beta);
 */

import { randomUUID } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished } from "vitest";
import { backupOf } from "../../../node/api/backups/backup-methods.ts";
import { BackupFolder } from "../../../node/archive/backup/backup-folder.ts";
import type {
  Backup,
  CopyCheck,
  CreateParams,
  HopReport,
  MigrateOptions,
} from "../../../node/contract/api.ts";
import { holdersOf } from "../../../node/control/placement/holders.ts";
import { buildService, type DataParts, startParts } from "../../../node/data/parts.ts";
import type { Holders } from "../../../node/ipc/check-side.ts";
import type { AdoptionWord, ReplicationRequest } from "../../../node/ipc/data-side.ts";
import { type Clock, systemClock } from "../../../node/system/clock.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { type MemoryConnection, MemoryHub } from "../transport/memory-network.ts";
import { HostProcess, type ProcessOptions } from "./host-process.ts";
import { StillHypervisor } from "./still-hypervisor.ts";

/** The interval of `protect`: so long that only `point` brings the next one. */
const EVERY_MS = 3_600_000;

/** Without `guests`, each host has a `StillHypervisor`. */
export type HostsOptions = Partial<
  Pick<ProcessOptions, "settings" | "guests" | "attach" | "control" | "log">
>;

/** `count` blocks from `block` on, all filled with `byte`. `vbd` is the disk's index. */
export type Blocks = { block: number; byte: number; count?: number; vbd?: number };

/** Starts the hosts. They are stopped, and their files removed, when the test ends. */
export async function startHosts(options: HostsOptions = {}): Promise<DataHosts> {
  const hosts = new DataHosts(options);
  onTestFinished(() => hosts.stop());
  for (const host of hosts.all) await host.start();
  return hosts;
}

export class DataHosts {
  readonly folder = mkdtempSync(join(tmpdir(), "sj-hosts-"));
  readonly hub = new MemoryHub();
  readonly options: HostsOptions;
  readonly alpha = new RunningHost("alpha", this);
  readonly beta = new RunningHost("beta", this);
  readonly gamma = new RunningHost("gamma", this);
  readonly all = [this.alpha, this.beta, this.gamma];

  constructor(options: HostsOptions) {
    this.options = options;
  }

  async stop(): Promise<void> {
    for (const host of this.all) await host.stop();
    for (const { parts } of this.all)
      for (const { id, hypervisor } of await parts.metadata.domains.list())
        await parts.hypervisors.get(hypervisor)?.destroy(id);
    rmSync(this.folder, { recursive: true, force: true });
  }

  /** The host that is up and owns the VM's newest generation. */
  async ownerOf(id: string): Promise<RunningHost | undefined> {
    let newest: { host: RunningHost; generation: number } | undefined;
    for (const host of this.all.filter(({ isUp }) => isUp)) {
      const record = await host.parts.metadata.domains.get(id);
      if (record?.owner === host.name && record.generation > (newest?.generation ?? 0))
        newest = { host, generation: record.generation };
    }
    return newest?.host;
  }
}

export class RunningHost {
  readonly name: string;
  readonly hypervisor = new StillHypervisor();
  /** The present data process, or the last one. Each `start` replaces these two. */
  process!: HostProcess;
  service!: ReturnType<typeof buildService>;
  isUp = false;
  readonly #hosts: DataHosts;
  #aheadMs = 0;

  constructor(name: string, hosts: DataHosts) {
    this.name = name;
    this.#hosts = hosts;
  }

  get parts(): DataParts {
    return this.process.parts;
  }

  /** Starts a data process, which finds what the last one has left. */
  async start(options: HostsOptions = {}): Promise<void> {
    const hosts = this.#hosts;
    const given = { ...hosts.options, ...options };
    const clock: Clock = { ...systemClock, nowMs: () => systemClock.nowMs() + this.#aheadMs };
    const last = this.process as HostProcess | undefined;
    this.process = new HostProcess(this.name, {
      guests: this.hypervisor,
      ...given,
      settings: { check: { everyMs: 0 }, ...given.settings },
      control: { holdersOf: (id) => this.#holdersOf(id), ...given.control },
      pointsOf: async (name, id) =>
        hosts.all.find((host) => host.name === name && host.isUp)?.service.replication.heldPoints(id),
      dataDir: join(hosts.folder, this.name),
      hub: hosts.hub,
      contents:
        last && new Map((await last.store.entries({ prefix: "" })).map((each) => [each.key, each.value])),
      clock,
    });
    this.service = buildService(this.parts);
    await startParts(this.parts);
    this.isUp = true;
  }

  /** Stops the data process in an orderly way. Its guests run on. */
  async stop(): Promise<void> {
    if (!this.isUp) return;
    this.isUp = false;
    await this.service.stop();
  }

  async restart(): Promise<void> {
    await this.stop();
    await this.start();
  }

  /**
   * Like a `kill -9` of the data process: it loses its links and sockets, closes no disk, and never passes its next step.
   * To kill it at a chosen step, let `process.steps.on` return "kill" first.
   */
  async kill(): Promise<void> {
    this.isUp = false;
    this.process.steps.isDead = true;
    this.cutLinks();
    await this.process.network.stop();
    await this.parts.exported.stop();
  }

  cutLinks(): void {
    for (const connection of this.process.network.connections()) (connection as MemoryConnection).cut();
  }

  /** Creates and starts a VM, by default `web` with an empty disk `root` of 8 MiB. Returns its id. */
  async create(params: Partial<CreateParams> = {}): Promise<string> {
    const vbds = [{ name: "root", sizeBytes: 8 << 20 }];
    const usual = { name: "web", hypervisor: "wasm", memoryBytes: 4 << 20, config: "{}", vbds };
    return (await this.service.domains.create({ ...usual, ...params })).record.id;
  }

  /** Writes to a running VM's disk, as its guest would. */
  async write(id: string, { block, byte, count = 1, vbd = 0 }: Blocks): Promise<void> {
    const store = this.parts.domains.vbds.attachment(id)!.store(vbd);
    await store.write(block * BLOCK_SIZE_BYTES, Buffer.alloc(count * BLOCK_SIZE_BYTES, byte));
  }

  /** The file in which this host has the disk, or its copy. */
  async pathOf(id: string, vbd = "root"): Promise<string> {
    return (await this.parts.metadata.vbds.get(id, vbd))?.path ?? this.parts.paths.vbdFile(id, vbd);
  }

  async disk(id: string, vbd = "root"): Promise<Buffer> {
    return readFileSync(await this.pathOf(id, vbd));
  }

  /** Starts a replication, and waits for its first point. */
  async protect(id: string, { name }: RunningHost, more: Partial<ReplicationRequest> = {}): Promise<void> {
    await this.service.replication.protect(id, { host: name, name, everyMs: EVERY_MS, ...more });
    expect(await this.#catchUp(id)).toEqual([]);
  }

  /** Sends a point to each replica. Fails if one does not arrive. */
  async point(id: string): Promise<void> {
    expect(await this.tryPoint(id)).toEqual([]);
  }

  /** Like `point`, but returns the replicas' problems. */
  async tryPoint(id: string): Promise<string[]> {
    await this.#catchUp(id);
    this.#aheadMs += EVERY_MS;
    return this.#catchUp(id);
  }

  /** Moves the VM, and waits until both hosts have finished with the migration. */
  async migrate(id: string, to: RunningHost, options: MigrateOptions = {}): Promise<HopReport> {
    const report = await this.service.migrations.migrate(id, { host: to.name, name: to.name }, options);
    const isMoving = (): boolean => [this, to].some(({ parts }) => parts.domains.jobs.isMoving(id));
    await expect.poll(isMoving, { interval: 5 }).toBe(false);
    return report;
  }

  /** Takes the VM over from this host's copy, as `recover --adopt` does if the owner does not answer. */
  adopt(id: string, word: Partial<AdoptionWord> = {}): Promise<{ did: string }> {
    return this.service.recovery.adopt(id, {
      reason: "a test",
      user: "root",
      heard: 0,
      rival: undefined,
      ...word,
    });
  }

  /** Checks all copies of the VM, as `sojourn check` on this host. */
  async check(id: string): Promise<CopyCheck[]> {
    const { name } = (await this.parts.metadata.domains.get(id))!;
    return this.service.checks.everywhere(randomUUID(), { id, name });
  }

  /** Backs the VM up into a folder, as `sojourn backup --to` on this host. */
  async backUp(
    id: string,
    path = join(this.#hosts.folder, "backup"),
    { readsAll = false } = {},
  ): Promise<Backup & { folder: string; readBytes: number }> {
    const folder = await BackupFolder.open(path);
    const { backups } = this.service;
    const request = { id: randomUUID(), domain: id };
    try {
      await folder.scrub({ isWhole: false, nowMs: Date.now() });
      const base = readsAll ? undefined : folder.base;
      const since = base && { since: base.point, sinceAtMs: Date.parse(base.takenAt) };
      const doubted = (await this.service.checks.doubted(id))?.blocks;
      const backup = {
        ...backupOf(await backups.begin({ ...request, ...since })),
        ...(doubted && { doubted }),
      };
      const outcome = backups.outcome(request.id);
      const readBytes = await folder.read(backup).finally(() => backups.end(request.id));
      expect(await outcome).toBeUndefined();
      await folder.commit(backup);
      return { ...backup, folder: path, readBytes };
    } finally {
      await folder.close();
    }
  }

  async #catchUp(id: string): Promise<string[]> {
    const { replication } = this.parts;
    await replication.catchUp(id);
    const problems = replication.look(id).flatMap(({ problem }) => problem ?? []);
    if (problems.length > 0) return problems;
    for (const { parts } of this.#hosts.all.filter(({ isUp }) => isUp))
      for (const job of parts.domains.jobs.list(["reception"], id)) await job.finished;
    return [];
  }

  /** Answers from the owner's metadata, as gossip would. */
  async #holdersOf(id: string): Promise<Holders> {
    const { name: self, parts } = (await this.#hosts.ownerOf(id)) ?? this;
    const cluster = { placements: { find: () => undefined }, membership: { isMember: () => true } };
    return holdersOf({ self, metadata: parts.metadata, ...cluster }, id);
  }
}
