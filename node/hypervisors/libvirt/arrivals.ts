/**
 * Makes a VM that has arrived an ordinary libvirt VM. libvirt gets its definition as soon as it runs. But libvirt's
 * hook refuses `virsh start` and autostart until the last block is on disk: only our exports know which blocks are
 * missing, so a guest that ran directly on the files would damage them.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { DomainFile, DomainFolder } from "../domain-folder.ts";
import { HypervisorError } from "../errors.ts";
import type { DomainSpec } from "../hypervisor.ts";
import { parseLibvirtConfig } from "./config.ts";
import type { Definitions } from "./definitions.ts";
import type { Elsewhere } from "./elsewhere.ts";

export type ArrivalsDeps = {
  elsewhere: Elsewhere;
  definitions: Definitions;
  folderOf(id: string): DomainFolder;
  disksOf(domain: string): Promise<readonly { name: string; path: string }[]>;
  log?: { warn(message: string, fields?: Record<string, unknown>): void } | undefined;
};

/** Delay before a definition is sent to libvirt again after a failure, for example while libvirt restarts. */
const AGAIN_MS = 3_000;

/** The state of a VM since its last arrival here. `isWhole`: all its blocks are here. `isDefined`: libvirt knows it. */
type Stay = { isWhole: boolean; isDefined: boolean; hasWarned: boolean; queue: SerialQueue };

export class Arrivals {
  readonly #deps: ArrivalsDeps;
  readonly #stays = new Map<string, Stay>();

  constructor(deps: ArrivalsDeps) {
    this.#deps = deps;
  }

  /** Forgets the state from the VM's previous arrival on this host. Call this when it begins to arrive again. */
  forget(id: string): void {
    this.#stays.delete(id);
  }

  /**
   * Call this when this host owns the received VM. Defines the VM in libvirt in the background, because waiting for
   * libvirt would delay the transfer of the missing blocks.
   */
  async owns(spec: DomainSpec): Promise<void> {
    const { elsewhere, folderOf } = this.#deps;
    await elsewhere.lacksBlocks(uuidOf(spec), pathsOf(spec));
    // From now on the VM is found like one that has been started here.
    await folderOf(spec.id).write(bootedFile(spec));
    void this.#finish(spec.id);
  }

  /** Call this when this host owns the VM and has all its blocks on disk. Idempotent. */
  async isWhole(domain: Pick<DomainSpec, "id" | "config">): Promise<void> {
    const { elsewhere } = this.#deps;
    this.#stay(domain.id).isWhole = true;
    if (elsewhere.isLacking(uuidOf(domain))) await this.#finish(domain.id);
    else await elsewhere.isHere(uuidOf(domain));
  }

  /**
   * Calls `start`, and lets libvirt's hook allow the start meanwhile. Blocks may still be missing, because a guest that
   * Sojourn starts uses our exports.
   */
  starting(spec: DomainSpec, start: () => Promise<unknown>): Promise<void> {
    const { elsewhere } = this.#deps;
    const stay = this.#stay(spec.id);
    return stay.queue.run(async () => {
      // Refuse incomplete qcow2 images: QEMU reads and repairs their tables in the file, before it uses our exports.
      if (!stay.isWhole && spec.vbds.some(({ isQcow2 }) => isQcow2)) {
        const reason = "its qcow2 images still lack blocks: start it when its migration has ended";
        throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
      }
      if (stay.isWhole) await elsewhere.isHere(uuidOf(spec));
      else await elsewhere.arrives(uuidOf(spec), pathsOf(spec));
      try {
        await start();
        stay.isDefined = true;
      } finally {
        if (!stay.isWhole) await elsewhere.lacksBlocks(uuidOf(spec), pathsOf(spec));
      }
    });
  }

  /** Defines the VM in libvirt, and allows its start if no block is missing. Retries after an error; never rejects. */
  async #finish(id: string): Promise<void> {
    const { elsewhere, definitions, folderOf, log } = this.#deps;
    const stay = this.#stay(id);
    try {
      await stay.queue.run(async () => {
        const spec = (await folderOf(id).domain())?.spec;
        if (spec === undefined || !elsewhere.isLacking(uuidOf(spec))) return;
        if (!stay.isDefined) await definitions.give(await this.#withPaths(spec), { isNew: true });
        stay.isDefined = true;
        if (stay.isWhole) await elsewhere.isHere(uuidOf(spec));
      });
    } catch (error) {
      const facts = { domain: id, reason: messageOf(error) };
      if (!stay.hasWarned)
        log?.warn("a VM that has migrated here could not be defined in libvirt yet", facts);
      stay.hasWarned = true;
      setTimeout(() => void this.#finish(id), AGAIN_MS).unref();
    }
  }

  async #withPaths(spec: DomainSpec): Promise<DomainSpec> {
    const paths = new Map((await this.#deps.disksOf(spec.id)).map(({ name, path }) => [name, path]));
    return { ...spec, vbds: spec.vbds.map((vbd) => ({ ...vbd, path: paths.get(vbd.name) ?? "" })) };
  }

  #stay(id: string): Stay {
    const stay = this.#stays.get(id) ?? {
      isWhole: false,
      isDefined: false,
      hasWarned: false,
      queue: new SerialQueue(),
    };
    this.#stays.set(id, stay);
    return stay;
  }
}

function uuidOf({ config }: Pick<DomainSpec, "config">): string {
  return parseLibvirtConfig(config).uuid;
}

/**
 * Returns the `domain.json` of a VM that is not arriving. It names no files: libvirt may change the VM's disks at any
 * time, and only the VM's records follow that.
 */
export function bootedFile(spec: DomainSpec): DomainFile {
  return {
    mode: "boot",
    spec: { ...spec, vbds: spec.vbds.map(({ path: _path, layers: _layers, ...vbd }) => vbd) },
  };
}

export function pathsOf({ vbds }: Pick<DomainSpec, "vbds">): string[] {
  return vbds.map(({ path = "" }) => path);
}
