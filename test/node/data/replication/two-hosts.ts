/**
 * Two hosts in one process, for tests of points: alpha has the domain, beta keeps the copy. Files, domains, NBD attachments
 * and messages are the real ones; the network and the metadata are in memory. There is no guest: a test writes to the
 * domain's disks in its place. A test sends each point itself; `data-hosts.ts` has hosts that run by themselves.
 */

import { cpSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { makeDomainFolder } from "../../../../node/config/host-paths.ts";
import { identified } from "../../../../node/data/domains/disks/vbd-identity.ts";
import type { IncomingPoints } from "../../../../node/data/replicas/incoming-points.ts";
import { LackingCopies } from "../../../../node/data/replication/lacking-copies.ts";
import { OutgoingPoint } from "../../../../node/data/replication/outgoing-point.ts";
import { RateLimiter } from "../../../../node/data/transfer/rate-limiter.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { FileBlockStore } from "../../../../storage/blocks/file-block-store.ts";
import type { DomainRecord, ReplicationRecord } from "../../../../storage/metadata/records.ts";
import { type MemoryConnection, MemoryHub } from "../../transport/memory-network.ts";
import { type Contents, HostProcess, type ProcessOptions, type Step } from "../host-process.ts";

export const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";
const SIZE_BYTES = 64 * BLOCK_SIZE_BYTES;
const VBDS = ["root", "data"];

/** What a host has on disk at one instant, as the next daemon finds it after a kill. */
export type Snapshot = { at: Step; contents: Contents; folder: string };

/** A host whose parts are built but not started, so that a test can take each step itself. */
export class PointHost extends HostProcess {
  constructor(name: string, options: Pick<ProcessOptions, "dataDir" | "hub" | "contents" | "pointsOf">) {
    const settings = { migration: { stallTimeoutMs: 60_000 } };
    super(name, { ...options, settings, guests: "wasm" });
  }

  /** The contents of the domain's disks. */
  disks(): Buffer[] {
    return VBDS.map((name) => readFileSync(this.paths.vbdFile(ID, name)));
  }
}

export class TwoHosts {
  readonly folder = mkdtempSync(join(tmpdir(), "sj-points-"));
  readonly #hub = new MemoryHub();
  readonly alpha = this.#host("alpha");
  beta!: PointHost;
  points!: IncomingPoints;
  copies!: LackingCopies;
  protection: ReplicationRecord = { domain: ID, host: "beta", everyMs: 60_000 };
  #snapshots = 0;
  #number = 0;

  async start({ sizeBytes = SIZE_BYTES } = {}): Promise<void> {
    await this.alpha.network.start();
    await this.startBeta();
    const { domains, metadata, paths } = this.alpha;
    makeDomainFolder(paths, ID);
    const vbds = [];
    for (const name of VBDS) {
      const path = paths.vbdFile(ID, name);
      await FileBlockStore.create(path, { sizeBytes }).close();
      vbds.push(await identified({ domain: ID, name, path, sizeBytes, exportToken: name }));
    }
    const record: DomainRecord = {
      id: ID,
      name: "web",
      hypervisor: "wasm",
      memoryBytes: 4 << 20,
      config: "{}",
      generation: 3,
      owner: "alpha",
      state: "running",
      createdAt: 0,
      vbds: VBDS.map((name) => ({ name, sizeBytes })),
    };
    await metadata.journal.commit({ domain: record, vbds });
    await domains.vbds.startGeneration(record, vbds);
    await this.openDisks();
  }

  async stop(): Promise<void> {
    await this.alpha.domains.vbds.stopAll();
    await this.points.stop();
    rmSync(this.folder, { recursive: true });
  }

  /**
   * Starts beta's daemon anew. It finds what the last one has left, or the snapshot. The last one must have been killed by a
   * step, or stopped.
   */
  async startBeta(from?: Snapshot): Promise<void> {
    const dataDir = join(this.folder, "beta");
    if (from !== undefined) {
      rmSync(dataDir, { recursive: true });
      cpSync(from.folder, dataDir, { recursive: true });
    }
    const contents = from?.contents ?? (this.beta as PointHost | undefined)?.store.durable();
    this.beta = this.#host("beta", contents);
    this.points = this.beta.parts.points;
    await this.points.serve(this.beta.network);
    await this.beta.network.start();
  }

  #host(name: string, contents?: Contents): PointHost {
    return new PointHost(name, {
      dataDir: join(this.folder, name),
      hub: this.#hub,
      contents,
      pointsOf: (_host, domain) => this.points.held(domain),
    });
  }

  /** Starts a third host that keeps replicas. The caller stops its `points`. */
  async startGamma(): Promise<{ gamma: PointHost; points: IncomingPoints }> {
    const gamma = this.#host("gamma");
    const { points } = gamma.parts;
    await points.serve(gamma.network);
    await gamma.network.start();
    return { gamma, points };
  }

  /** Opens the domain's disks on alpha, as a daemon does when it starts: its memory has no writes from before. */
  async openDisks(): Promise<void> {
    const { domains, metadata } = this.alpha;
    const record = (await metadata.domains.get(ID))!;
    if (domains.vbds.attachment(ID) !== undefined) {
      await metadata.journal.commit({ vbds: await domains.vbds.identify(record) });
      domains.vbds.closedWrites.forget(ID);
    }
    const attachment = await domains.vbds.open(record);
    this.copies = LackingCopies.ofRunning(attachment);
  }

  cutLink(): void {
    for (const connection of this.alpha.network.connections()) (connection as MemoryConnection).cut();
  }

  /** Returns a function that sets alpha back: to its present disks, its logs of writes, and what it knows of the copy. */
  async backUpAlpha(): Promise<() => Promise<void>> {
    const { domains, metadata, paths } = this.alpha;
    const [{ protection }, number] = [this, this.#number];
    const record = (await metadata.domains.get(ID))!;
    const backup = join(this.folder, "backup");
    await metadata.journal.commit({ vbds: await domains.vbds.identify(record) });
    cpSync(paths.vbds, backup, { recursive: true });
    await this.openDisks();
    return async () => {
      await domains.vbds.close(ID);
      cpSync(backup, paths.vbds, { recursive: true });
      await metadata.journal.commit({ vbds: await domains.vbds.identify(record) });
      this.protection = protection;
      this.#number = number;
      await this.openDisks();
    };
  }

  /** Writes to a disk on alpha in place of the guest. */
  async write(vbd: number, block: number, byte: number): Promise<void> {
    const data = Buffer.alloc(BLOCK_SIZE_BYTES, byte);
    await this.copies.disks.store(vbd).write(block * BLOCK_SIZE_BYTES, data);
  }

  /** Sends a point to beta. Returns how many blocks that took. */
  async send({ bytesPerSecond, keep }: { bytesPerSecond?: number; keep?: number } = {}): Promise<number> {
    const { alpha, protection } = this;
    const domain = (await alpha.metadata.domains.get(ID))!;
    const limiter = new RateLimiter(systemClock, bytesPerSecond ? [{ bytesPerSecond }] : []);
    const schedules = [{ host: "beta", everyMs: 60_000, ...(keep && { keep }) }];
    const point = new OutgoingPoint(alpha.parts, { domain, protection, limiter, schedules });
    this.#number += 1;
    this.protection = { ...protection, ...(await point.send(this.copies, async () => this.#number)) };
    return point.sentBytes / BLOCK_SIZE_BYTES;
  }

  /** Copies all that beta has on disk now. */
  snapshot(at: Step): Snapshot {
    this.#snapshots += 1;
    const folder = join(this.folder, `snapshot-${this.#snapshots}`);
    cpSync(join(this.folder, "beta"), folder, { recursive: true });
    return { at, folder, contents: this.beta.store.durable() };
  }
}
