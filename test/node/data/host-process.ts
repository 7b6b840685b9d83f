/**
 * One data process inside the test's process, built by the daemon's own `buildParts`. Its files are real; its network and its
 * metadata are in memory. In place of the control process, all hosts are members and every owner is believed.
 */

import { createHash } from "node:crypto";
import { mkdirSync } from "node:fs";
import { type NodeConfig, parseConfig } from "../../../node/config/config.ts";
import type { HostPaths } from "../../../node/config/host-paths.ts";
import { holdersOf } from "../../../node/control/placement/holders.ts";
import { NbdAttachment } from "../../../node/data/attachment/nbd-attachment.ts";
import type { HostDomains } from "../../../node/data/domains/host-domains.ts";
import { hypervisorsOf } from "../../../node/data/hypervisors.ts";
import { buildParts, type DataHost, type DataParts } from "../../../node/data/parts.ts";
import { type FaultPoint, FaultPoints } from "../../../node/errors/fault-points.ts";
import type { Hypervisor } from "../../../node/hypervisors/hypervisor.ts";
import { type Clock, systemClock } from "../../../node/system/clock.ts";
import { type Log, NO_LOG } from "../../../node/system/log.ts";
import { WasmHypervisor } from "../../../node/test-guest/wasm-hypervisor.ts";
import type { WriteOperation } from "../../../storage/metadata/key-value-store.ts";
import { MemoryMetadata, MemoryStore } from "../../storage/metadata/memory-metadata.ts";
import type { MemoryHub, MemoryNetwork } from "../transport/memory-network.ts";

export type Contents = ReturnType<MemoryStore["durable"]>;

export type Step = FaultPoint | "journal";

export type ProcessOptions = {
  dataDir: string;
  hub: MemoryHub;
  /** The metadata that the last process has left. */
  contents?: Contents | undefined;
  /** As in `config.json`. */
  settings?: { migration?: object; check?: object } & Record<string, unknown>;
  /** `wasm`: the test guest. `all`: the daemon's own adapters. Or one hypervisor, whose guests use our exports. */
  guests: "wasm" | "all" | Hypervisor;
  /** Opens the disks in another way, unless `guests` is `all`. */
  attach?: ReturnType<DataHost["hypervisorsOf"]>["attach"];
  /** Replaces answers of the control process. */
  control?: Partial<DataHost["control"]>;
  pointsOf?: DataHost["control"]["peers"]["pointsOf"];
  clock?: Clock;
  log?: Log;
};

/** The steps of a host's daemon: fault points, and writes to the journal. */
class Steps {
  /** Called before each step. If it returns "kill", the daemon does nothing any more. */
  on: (step: Step) => "kill" | undefined = () => undefined;
  isDead = false;

  /** Returns a promise that never resolves if the daemon is dead. */
  reach(step: Step): Promise<never> | undefined {
    this.isDead ||= this.on(step) === "kill";
    return this.isDead ? new Promise(() => undefined) : undefined;
  }
}

class WatchedStore extends MemoryStore {
  readonly #steps: Steps;

  constructor(steps: Steps, contents: Contents | undefined) {
    super(contents);
    this.#steps = steps;
  }

  override async write(operations: readonly WriteOperation[], durability: { sync: boolean }): Promise<void> {
    await this.#steps.reach("journal");
    await super.write(operations, durability);
  }
}

class WatchedFaults extends FaultPoints {
  readonly #steps: Steps;

  constructor(steps: Steps) {
    super({ enabled: true });
    this.#steps = steps;
  }

  /** Arm only `throw` and `stall`: the other actions end the test's process. */
  override point(name: FaultPoint): Promise<void> | undefined {
    return this.#steps.reach(name) ?? super.point(name);
  }
}

export class HostProcess {
  /** Also the host's id. */
  readonly name: string;
  readonly steps = new Steps();
  readonly store: WatchedStore;
  readonly metadata: MemoryMetadata;
  readonly network: MemoryNetwork;
  readonly parts: DataParts;
  readonly paths: HostPaths;
  readonly domains: HostDomains;
  /** Tests change these, for example to make the disk seem full. */
  readonly limits: NodeConfig["migration"];
  /** Called when a VM's record has changed. */
  onChange: (domain: string) => void = () => {};

  constructor(name: string, options: ProcessOptions) {
    const { dataDir, hub, settings = {}, clock = systemClock, log = NO_LOG } = options;
    const migration = { freeBytesMin: 1, checkMemory: false, ...settings.migration };
    const config = parseConfig({ ...settings, name, dataDir, migration }, "the test");
    this.name = name;
    this.limits = config.migration;
    this.store = new WatchedStore(this.steps, options.contents);
    this.metadata = new MemoryMetadata(this.store);
    hub.leave(name);
    this.network = hub.join(name);
    this.parts = buildParts({
      config,
      self: name,
      control: { ...trustingControl(name, this.metadata, options), ...options.control },
      network: this.network,
      clock,
      log,
      faults: new WatchedFaults(this.steps),
      // Only a control process verifies signatures.
      sign: (bytes) => createHash("sha512").update(name).update(bytes).digest(),
      hypervisorsOf: adaptersOf(options),
      changed: (domain) => this.onChange(domain),
      progress: () => {},
    });
    this.paths = this.parts.paths;
    this.domains = this.parts.domains;
    mkdirSync(this.paths.vbds, { recursive: true });
  }
}

function adaptersOf({ guests, attach }: ProcessOptions): DataHost["hypervisorsOf"] {
  if (guests === "all") return hypervisorsOf;
  return ({ paths: { runDir }, onEnd }) => {
    const hypervisor = guests === "wasm" ? new WasmHypervisor({ runDir, onEnd }) : guests;
    return {
      hypervisors: new Map([[hypervisor.kind, hypervisor]]),
      attach: attach ?? ((_domain, options) => NbdAttachment.open(options)),
    };
  };
}

/** The answers of a control process that knows only its own host's metadata. */
function trustingControl(
  self: string,
  metadata: MemoryMetadata,
  { pointsOf = async () => undefined }: Pick<ProcessOptions, "pointsOf">,
): DataHost["control"] {
  const known = {
    self,
    metadata,
    placements: { find: () => undefined },
    membership: { isMember: () => true },
  };
  return {
    metadata,
    peers: {
      dataAddressOf: async (host) => `/memory/${host}/p2p/${host}`,
      nameOf: (host) => host,
      isMember: () => true,
      pointsOf,
    },
    verdictOn: async () => "fits",
    mayRun: async () => [],
    isRestorable: async () => false,
    refuseRestored: async () => undefined,
    doubtOfArrival: async () => undefined,
    isInMaintenance: async () => false,
    isPointLost: async () => false,
    lendLease: async () => undefined,
    holdersOf: (domain) => holdersOf(known, domain),
    links: { expect: async () => false, claim: async () => undefined, giveUp: async () => undefined },
    restartBusy: () => Promise.reject(new Error("only a control process restarts a busy VM")),
  };
}
