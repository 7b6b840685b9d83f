/** A host with real files and a real layer store, for tests of layers. Its network and its metadata are in memory. */

import { execFileSync } from "node:child_process";
import { hash, randomUUID } from "node:crypto";
import { mkdirSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { type HostPaths, hostPaths } from "../../../../node/config/host-paths.ts";
import {
  HostLayers,
  type LayeredDomain,
  layersIn,
} from "../../../../node/data/domains/layers/host-layers.ts";
import { receiveLayers } from "../../../../node/data/layers/incoming-layers.ts";
import { checkLayers, type LayerCheck } from "../../../../node/data/layers/layer-check.ts";
import {
  type LayerOutcome,
  type LayerRequest,
  sendLayers,
} from "../../../../node/data/layers/outgoing-layers.ts";
import { RateLimiter } from "../../../../node/data/transfer/rate-limiter.ts";
import { ReceptionRoom } from "../../../../node/data/transfer/reception-room.ts";
import type { Hypervisor } from "../../../../node/hypervisors/hypervisor.ts";
import { QemuHypervisor } from "../../../../node/hypervisors/qemu/qemu-hypervisor.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { XenHypervisor } from "../../../../node/hypervisors/xen/xen-hypervisor.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { withLayers } from "../../../../protocol/layers.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { MemoryMetadata, MemoryStore } from "../../../storage/metadata/memory-metadata.ts";
import type { MemoryHub, MemoryNetwork } from "../../transport/memory-network.ts";
import { withGate } from "../domains/disks/gate/lone-gate.ts";

export function qemuImg(...words: string[]): string {
  return execFileSync("qemu-img", words, { encoding: "utf8" });
}

export function sha256Of(path: string): string {
  return hash("sha256", readFileSync(path));
}

/** The names of the layers in the folder, and of those that have not fully arrived. */
export function layersAt(folder: string): string[] {
  return readdirSync(folder).filter((name) => name.includes("sojourn-layer-") && !name.endsWith(".sums"));
}

export class LayerHost {
  readonly paths: HostPaths;
  readonly metadata = new MemoryMetadata(new MemoryStore());
  readonly layers: HostLayers;
  readonly network: MemoryNetwork;
  /** Tests change these, to make the disk seem full. */
  readonly limits = { freeBytesMin: 1, checkMemory: false };
  readonly #name: string;
  readonly #room: ReceptionRoom;
  readonly #hypervisors: Map<string, Hypervisor>;

  constructor(name: string, folder: string, hub: MemoryHub, kind: "qemu" | "xen" = "qemu") {
    const paths = hostPaths(join(folder, name));
    for (const each of [paths.vbds, paths.kernels]) mkdirSync(each, { recursive: true });
    const shared = { runDir: paths.runDir, qmp: new QmpConnections() };
    const kernelFolder = paths.kernels;
    const qemu = { executable: "qemu", acceleration: "tcg", extraArguments: false, kernelFolder } as const;
    const xen = { xl: "xl", configFolder: folder, kernelFolder, layerFolder: paths.layers };
    const hypervisor =
      kind === "qemu"
        ? new QemuHypervisor({ ...shared, host: qemu })
        : new XenHypervisor({ ...shared, host: xen });
    this.#hypervisors = new Map([[kind, hypervisor]]);
    this.#name = name;
    this.#room = new ReceptionRoom({ hostName: name, paths, limits: this.limits });
    this.paths = paths;
    this.network = hub.join(name);
    this.layers = new HostLayers({ ...this.#deps, hypervisors: this.#hypervisors });
  }

  get #deps() {
    const { paths, metadata } = this;
    const link = { stallTimeoutMs: 60_000 };
    return { self: this.#name, hostName: this.#name, paths, metadata, room: this.#room, log: NO_LOG, link };
  }

  /** Lets the host receive layers. */
  serve(): Promise<void> {
    const domains = {
      ...withGate(this.#deps).domains,
      layers: this.layers,
      hypervisorFor: ({ hypervisor }: { hypervisor: string }) => this.#hypervisors.get(hypervisor)!,
    };
    return receiveLayers(this.network, {
      ...this.#deps,
      domains,
      clock: systemClock,
      control: { doubtOfArrival: async () => undefined },
    });
  }

  /** Registers a VM whose disk `root` is this image, and takes over the files below it. */
  async takeOver(path: string): Promise<DomainRecord> {
    const id = randomUUID();
    const domain = { name: "web", hypervisor: "qemu", config: '{"qcow2":["root"]}' };
    const overlays = await this.layers.examine(domain, [{ name: "root", path }]);
    const files = [{ domain: id, name: "root", path, sizeBytes: 1 << 20, exportToken: "root" }];
    const vbds = await this.layers.takeOver(id, { overlays, vbds: files, note: () => undefined });
    const record = recordOf({ ...domain, id, config: withLayers(domain.config, layersIn(overlays)) });
    await this.metadata.journal.commit({ domain: { ...record, owner: this.#name }, vbds });
    return record;
  }

  async purge({ id }: DomainRecord): Promise<void> {
    await this.metadata.domains.remove(id, { sync: true });
    await this.layers.forget(id);
  }

  get #dialing() {
    return {
      ...this.#deps,
      network: this.network,
      clock: systemClock,
      domains: { layers: this.layers },
      addressOf: async (host: string) => `/memory/${host}/p2p/${host}`,
    };
  }

  send(domain: DomainRecord, host: string, more: Partial<LayerRequest> = {}): Promise<LayerOutcome> {
    const limiter = new RateLimiter(systemClock, []);
    return sendLayers(this.#dialing, {
      domain,
      host,
      limiter,
      signal: new AbortController().signal,
      ...more,
    });
  }

  check(domain: DomainRecord, ...hosts: string[]): Promise<LayerCheck[]> {
    return checkLayers(this.#dialing, domain, { hosts, signal: new AbortController().signal });
  }
}

export function recordOf(domain: LayeredDomain): DomainRecord {
  const vbds = [{ name: "root", sizeBytes: 1 << 20 }];
  return {
    ...domain,
    vbds,
    memoryBytes: 32 << 20,
    generation: 1,
    owner: "alpha",
    state: "stopped",
    createdAt: 0,
  };
}
