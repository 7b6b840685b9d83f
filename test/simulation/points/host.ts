/** One host of the simulation of points: the daemon's real parts for points and recovery, on a simulated machine. */

import { mkdirSync, readFileSync } from "node:fs";
import { type HostPaths, hostPaths } from "../../../node/config/host-paths.ts";
import { NbdAttachment } from "../../../node/data/attachment/nbd-attachment.ts";
import { HostDomains } from "../../../node/data/domains/host-domains.ts";
import {
  DomainReception,
  type IncomingDomain,
  type IncomingDomainDeps,
} from "../../../node/data/migration/destination/incoming-domain.ts";
import type { Migrations } from "../../../node/data/migration/migrations.ts";
import { DomainRecovery } from "../../../node/data/recovery/domain-recovery.ts";
import { IncomingPoints } from "../../../node/data/replicas/incoming-points.ts";
import { Replication } from "../../../node/data/replication/replication.ts";
import { ReceptionRoom } from "../../../node/data/transfer/reception-room.ts";
import { type FaultPoint, FaultPoints } from "../../../node/errors/fault-points.ts";
import type { DomainState, Hypervisor } from "../../../node/hypervisors/hypervisor.ts";
import type { HeldPoints } from "../../../node/ipc/held-points.ts";
import type { Clock } from "../../../node/system/clock.ts";
import { type Log, NO_LOG } from "../../../node/system/log.ts";
import { SpareCores } from "../../../node/system/spare-cores.ts";
import type { ChannelHandler } from "../../../node/transport/network.ts";
import { POINTS_PROTOCOL } from "../../../protocol/limits.ts";
import type { Durability, Scan, WriteOperation } from "../../../storage/metadata/key-value-store.ts";
import { ExportRegistry } from "../../../storage/nbd/export-registry.ts";
import type { MemoryConnection, MemoryHub, MemoryNetwork } from "../../node/transport/memory-network.ts";
import { MemoryMetadata, MemoryStore } from "../../storage/metadata/memory-metadata.ts";
import type { Prng } from "../prng.ts";
import { DirectGuest, type TrackerKind } from "./direct-guest.ts";
import { Machine } from "./machine.ts";

export const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";
export const VBDS = ["root", "data"];

export type Surroundings = {
  folder: string;
  hub: MemoryHub;
  clock: Clock;
  /** Undefined if guests always use the daemon's exports. */
  tracker: TrackerKind | undefined;
  note(text: string): void;
  /** Returns the points that `host` has; undefined if its daemon is dead. */
  held(host: string): Promise<HeldPoints | undefined>;
  /** Called whenever the host is about to read blocks for a point. */
  sending(host: Host): Promise<void>;
};

class MortalStore extends MemoryStore {
  readonly #machine: Machine;

  constructor(machine: Machine, contents: ReturnType<MemoryStore["durable"]>) {
    super(contents);
    this.#machine = machine;
  }

  override async get(key: string): Promise<Uint8Array | undefined> {
    this.#machine.refuseDead();
    return super.get(key);
  }

  override async keys(scan: Scan): Promise<string[]> {
    this.#machine.refuseDead();
    return super.keys(scan);
  }

  override async write(operations: readonly WriteOperation[], durability: Durability): Promise<void> {
    this.#machine.step();
    await super.write(operations, durability);
  }
}

class SendingPoints extends FaultPoints {
  onSending: () => Promise<void> = async () => undefined;

  override point(name: FaultPoint): Promise<void> | undefined {
    return name === "source-point-sending" ? this.onSending() : undefined;
  }
}

export class Host {
  readonly name: string;
  readonly machine: Machine;
  readonly paths: HostPaths;
  readonly direct: DirectGuest | undefined;
  guest: DomainState = "shutoff";
  metadata!: MemoryMetadata;
  domains!: HostDomains;
  points!: IncomingPoints;
  replication!: Replication;
  recovery!: DomainRecovery;
  /** Makes the part of a migration that writes to this host's replica. It gets no memory. */
  reception!: (incoming: IncomingDomain) => DomainReception;
  readonly #world: Surroundings;
  readonly #network: MemoryNetwork;
  #store = new MemoryStore();
  #handler!: ChannelHandler;
  #boots = 0;
  readonly #told: Promise<unknown>[] = [];

  constructor(name: string, world: Surroundings) {
    this.name = name;
    this.#world = world;
    this.direct = world.tracker && new DirectGuest(world.tracker);
    this.machine = new Machine(`${world.folder}/${name}`);
    this.paths = hostPaths(this.machine.folder);
    mkdirSync(this.paths.vbds, { recursive: true });
    this.#network = world.hub.join(name);
    void this.#network.handle(POINTS_PROTOCOL, (...session) => this.#handler(...session));
    void this.#network.start();
  }

  async start(): Promise<void> {
    const { name, paths, machine } = this;
    const { clock } = this.#world;
    Object.assign(machine, { isDead: false, stepsLeft: Number.POSITIVE_INFINITY });
    this.#store = new MortalStore(machine, this.#store.durable());
    this.metadata = new MemoryMetadata(this.#store);
    const faults = new SendingPoints({ enabled: true });
    faults.onSending = () => this.#world.sending(this);
    const say = (text: string, facts?: object): void =>
      this.#world.note(`  ${name}: ${text} ${JSON.stringify(facts)}`);
    const log: Log = { ...NO_LOG, info: say, warn: say, error: say };
    const changed = (id: string): void =>
      void this.#told.push(this.replication.changed(id), this.points.changed(id));
    const basics = {
      self: name,
      hostName: name,
      paths,
      metadata: this.metadata,
      clock,
      log,
      changed,
    };
    this.domains = new HostDomains({
      ...basics,
      exports: new ExportRegistry(),
      hypervisors: new Map([["wasm", this.#hypervisor()]]),
      attach: (_domain, options) =>
        this.direct?.attach({ ...options, log }, () => this.guest === "running") ??
        NbdAttachment.open(options),
    });
    Object.assign(this.domains.vbds, {
      bootId: `00000000-0000-4000-8000-${`${this.#boots}`.padStart(12, "0")}`,
    });
    const deps = {
      ...basics,
      domains: this.domains,
      faults,
      network: this.#network,
      cores: new SpareCores(clock),
      room: new ReceptionRoom({ hostName: name, paths, limits: { freeBytesMin: 1, checkMemory: false } }),
      control: { doubtOfArrival: async () => undefined, isPointLost: async () => false },
      freezer: { refuseWithout: async () => undefined, around: () => Promise.reject(new Error("no agent")) },
      keptMemory: { arrivalOf: () => ({}) },
      markKnownDamage: async () => undefined,
      link: { stallTimeoutMs: 3_600_000 },
      addressOf: async (host: string) => `/memory/${host}/p2p/${host}`,
      nameOf: async (host: string) => host,
      pointsOf: async (host: string) => this.#world.held(host),
    };
    const [points, replication] = [new IncomingPoints(deps), new Replication(deps)];
    this.reception = (incoming) => new DomainReception(deps as unknown as IncomingDomainDeps, incoming);
    // The world itself takes the steps of a migration, and closes its disks.
    const migrations = {
      forsake: async () => undefined,
      takeUp: async () => undefined,
    } as unknown as Migrations;
    const recovery = new DomainRecovery({
      ...deps,
      points,
      replication,
      migrations,
      sign: () => new Uint8Array(64),
    });
    Object.assign(this, { points, replication, recovery });
    await points.serve({ handle: async (_protocol, handler) => void (this.#handler = handler) });
    await this.domains.openOwned();
    await replication.start();
  }

  /** Ends the daemon without letting it write anything more. */
  async kill(): Promise<void> {
    this.machine.isDead = true;
    this.cutLinks();
    await this.replication.stop();
    await this.domains.jobs.run({ id: ID }, "rollback", async () => undefined);
    await this.domains.vbds.stopAll().catch(() => undefined);
    await this.rested();
    this.machine.isDead = false;
    this.machine.stepsLeft = Number.POSITIVE_INFINITY;
  }

  /** Call this after `kill`, if the machine has kept its power. */
  async keepUnsynced(): Promise<void> {
    await this.#store.write([], { sync: true });
  }

  /** Call this after `kill`. Returns how many files were torn. */
  losePower(random: Prng): number {
    this.#boots += 1;
    this.direct?.drain();
    this.direct?.loseTrackers();
    this.guest = "shutoff";
    return this.machine.losePower(random, this.paths.domainFolder(ID));
  }

  cutLinks(): void {
    for (const connection of this.#network.connections()) (connection as MemoryConnection).cut();
  }

  /** Resolves when the daemon has done all that it was told. */
  async rested(): Promise<void> {
    while (this.#told.length > 0) await Promise.all(this.#told.splice(0));
  }

  disks(): Buffer[] {
    return VBDS.map((name) => readFileSync(this.paths.vbdFile(ID, name)));
  }

  /** A guest that only has a state. The world writes in its place. */
  #hypervisor(): Hypervisor {
    const becomes = (state: DomainState) => async (): Promise<void> => {
      this.machine.step();
      this.direct?.drain();
      this.guest = state;
    };
    return {
      status: async () => ({ state: this.guest }),
      start: becomes("running"),
      resume: becomes("running"),
      suspend: becomes("suspended"),
      shutdown: becomes("shutoff"),
      destroy: becomes("shutoff"),
      check: () => undefined,
      newSettings: (config: string) => config,
      takesQcow2: () => false,
      resizeVbds: async () => undefined,
    } as unknown as Hypervisor;
  }
}
