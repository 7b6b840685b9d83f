/**
 * One test boot (a "Trial" in identifiers): a temporary guest, booted from a recovery point of this host's replica.
 *
 *    guest ──NBD──▶ ScratchStore ──reads──▶ PointView ──▶ the copy and its undo logs, opened read-only
 *                   its writes
 *
 * The guest has an id of its own, and no record names it. So it never counts as the VM, here or on another host.
 */

import { randomBytes, randomUUID } from "node:crypto";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { messageOf } from "../../../protocol/errors.ts";
import { HEAD_BYTES, otherFileIn } from "../../../storage/blocks/qcow2-layout.ts";
import { ScratchStore } from "../../../storage/blocks/scratch-store.ts";
import type { ExportRegistry } from "../../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../../storage/nbd/server.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import { NodeError } from "../../errors/errors.ts";
import type { LowerFile } from "../../hypervisors/backing-chain.ts";
import { DomainFolder } from "../../hypervisors/domain-folder.ts";
import { isOff, type TrialGuest, type VbdAttachment } from "../../hypervisors/hypervisor.ts";
import { traitsOf } from "../../hypervisors/kinds.ts";
import type { LibvirtHostOptions } from "../../hypervisors/libvirt/config.ts";
import { Libvirt } from "../../hypervisors/libvirt/libvirt.ts";
import { LibvirtTrialGuest } from "../../hypervisors/libvirt/trial-guest.ts";
import { XenTrialGuest, xenTrialName } from "../../hypervisors/xen/trial-guest.ts";
import type { BegunTrial, TrialOutcome, TrialRequest } from "../../ipc/reader-side.ts";
import type { Clock } from "../../system/clock.ts";
import type { DiskSnapshot } from "../backup/disk-snapshot.ts";
import { Reading } from "../backup/reading.ts";
import { type ReplicaSnapshotDeps, replicaSnapshot } from "../backup/replica-snapshot.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import { TrialConsole } from "./trial-console.ts";
import { filesFolderOf, type TrialPlaces, watchOver } from "./trial-remains.ts";
import { type TrialSettingsDeps, trialSettings } from "./trial-settings.ts";

export type TrialDeps = ReplicaSnapshotDeps &
  TrialSettingsDeps & {
    domains: Pick<HostDomains, "hypervisor" | "hypervisorFor" | "layers">;
    exports: ExportRegistry;
    room: Pick<ReceptionRoom, "refuseMemory" | "spareBytes">;
    paths: HostPaths;
    clock: Clock;
    libvirt: LibvirtHostOptions;
    xl: string;
  };

/** How often the guest's console, its state and the free disk space are looked at. */
const POLL_EVERY_MS = 500;

export function placesOf({ paths, libvirt, xl }: TrialDeps): TrialPlaces {
  return { runDir: paths.runDir, imageFolder: libvirt.imageFolder, xl };
}

export class Trial extends Reading<TrialOutcome> {
  readonly console: TrialConsole;
  readonly #deps: TrialDeps;
  readonly #request: TrialRequest;
  readonly #guest = randomUUID();
  #beganMs: number;
  #snapshot: DiskSnapshot | undefined;

  constructor(deps: TrialDeps, request: TrialRequest) {
    super();
    this.#deps = deps;
    this.#request = request;
    this.#beganMs = deps.clock.nowMs();
    this.console = new TrialConsole(request.expect);
  }

  /** Boots the guest; call this within `open`. If the hypervisor cannot start it, that is the test boot's outcome. */
  async boot(): Promise<BegunTrial> {
    const { domains, room, clock } = this.#deps;
    const { domain: id, point, bridge } = this.#request;
    const onEnd = (reason: string): Promise<void> => this.finish("cut-short", reason);
    const snapshot = await replicaSnapshot(this.#deps, id, { point, onEnd });
    this.defer(() => snapshot.close());
    this.#snapshot = snapshot;
    const { name, memoryBytes } = snapshot.domain;
    const config = trialSettings(this.#deps, snapshot.domain, bridge);
    const adapter = domains.hypervisorFor({ ...snapshot.domain, config });
    await room.refuseMemory(memoryBytes, adapter);
    const diskBytes = await diskSizesOf(snapshot, this.#deps.hostName);
    const { trial } = traitsOf(adapter.kind);
    const xenName = trial === "xen" ? xenTrialName(name, this.#guest) : undefined;
    const own = trial === "libvirt" ? this.#libvirtGuest(diskBytes) : adapter;
    const hypervisor = xenName === undefined ? own : this.#xenGuest(adapter, xenName);
    await domains.layers.verify(snapshot.domain, { onRead: () => this.throwIfEnding() });
    const vbds = this.#export(snapshot, await domains.layers.placeBases(snapshot.domain));
    this.defer(await watchOver(placesOf(this.#deps), this.#guest, xenName));
    this.defer(() => hypervisor.destroy(this.#guest));
    const begun = {
      domain: id,
      name,
      point: snapshot.name,
      atMs: snapshot.atMs,
      ...(snapshot.warning !== undefined && { warning: snapshot.warning }),
    };
    try {
      await hypervisor.start({ id: this.#guest, name: `${name}-trial`, memoryBytes, config, vbds });
    } catch (error) {
      void this.finish("failed", `the guest did not start: ${messageOf(error)}`);
      return begun;
    }
    this.#beganMs = clock.nowMs();
    void this.#watch(hypervisor).catch((error: unknown) => this.finish("cut-short", messageOf(error)));
    const { consolePath } = await hypervisor.inspect(this.#guest).catch(() => ({ consolePath: undefined }));
    return { ...begun, ...(typeof consolePath === "string" && { consoleSocket: consolePath }) };
  }

  /** Ends the guest and removes all of it. */
  finish(verdict: TrialOutcome["verdict"], reason: string): Promise<void> {
    const ms = Math.round(this.#deps.clock.nowMs() - this.#beganMs);
    // A guest may boot although one of its reads has failed.
    const damage = this.#snapshot?.damage?.();
    return this.end(
      damage
        ? { verdict: "failed", reason: `${damage.message}; ${damage.remedy}`, ms }
        : { verdict, reason, ms },
    );
  }

  /** A libvirt test boot cannot use the usual adapter, which starts only VMs that are defined in libvirt. */
  #libvirtGuest(diskBytes: readonly number[]): TrialGuest {
    const { exports, paths, libvirt } = this.#deps;
    const server = new NbdServer({ exports });
    this.defer(() => server.stop());
    return new LibvirtTrialGuest({
      libvirt: new Libvirt(libvirt.socketFolder),
      runDir: paths.runDir,
      bridge: this.#request.bridge,
      diskBytes,
      filesFolder: filesFolderOf(placesOf(this.#deps), this.#guest),
      serveExports: (unixPath, labelled) => server.listen({ unixPath }, labelled),
    });
  }

  #xenGuest(adapter: TrialGuest, name: string): TrialGuest {
    const onText = (text: string): void => this.console.add(text);
    return new XenTrialGuest({ adapter, name, onText, runDir: this.#deps.paths.runDir });
  }

  #export({ domain, vbds }: DiskSnapshot, bases: ReadonlyMap<string, LowerFile[]>): VbdAttachment[] {
    const { exports, paths } = this.#deps;
    return withFormats(domain, vbds).map(({ name, isQcow2, store: point }) => {
      const store = new ScratchStore(point, join(paths.vbds, `${domain.id}.trial`));
      this.defer(() => store.close());
      // Every QEMU of this host can reach the NBD socket, so give the export a name that cannot be guessed.
      const exportName = `${name}-trial-${randomBytes(16).toString("hex")}`;
      const description = `disk ${name} of a test boot`;
      exports.add({
        name: exportName,
        store,
        description,
        readOnly: false,
        canMultiConn: true,
        listed: false,
      });
      this.defer(() => exports.remove(exportName));
      return {
        name,
        sizeBytes: store.sizeBytes,
        socketPath: paths.nbdSocket,
        exportName,
        ...(isQcow2 && { isQcow2 }),
        ...(bases.has(name) && { layers: bases.get(name)! }),
      };
    });
  }

  async #watch(hypervisor: TrialGuest): Promise<void> {
    const { room, paths, clock } = this.#deps;
    const { expect, forMs = Infinity } = this.#request;
    const { consoleLogPath } = new DomainFolder({ runDir: paths.runDir, id: this.#guest });
    void this.#checkItself(hypervisor);
    while (!this.isEnding) {
      // Ask for the state first, so that an ended guest's last output is in the log when it is read.
      const { state, detail, isSilent } = await hypervisor.status(this.#guest);
      await this.console.read(consoleLogPath);
      const damage = this.#snapshot?.damage?.();
      if (damage !== undefined) return this.finish("failed", damage.message);
      if (this.console.isFound) return this.finish("booted", `its console showed "${expect}"`);
      if (state === "crashed" && !isSilent)
        return this.#fail(`the guest crashed${detail ? `: ${detail}` : ""}`);
      if ((await room.spareBytes()) < 0) return this.finish("cut-short", "the host's disk is nearly full");
      const isOver = isOff(state) && !isSilent;
      if (isOver || clock.nowMs() - this.#beganMs >= forMs) {
        if (expect === undefined)
          return this.finish("ended", isOver ? "the guest powered off" : "its time limit was reached");
        return this.#fail(
          `its console did not show "${expect}" ${isOver ? "before it powered off" : `within ${forMs / 1000} s`}`,
        );
      }
      await pause(POLL_EVERY_MS);
    }
  }

  #fail(reason: string): Promise<void> {
    const { lastLine } = this.console;
    return this.finish(
      "failed",
      `${reason}; ${lastLine === undefined ? "it printed nothing" : `its last line: ${lastLine}`}`,
    );
  }

  /** The embedded test guest has no console. The result of its self-check is shown as console text instead. */
  async #checkItself(hypervisor: TrialGuest): Promise<void> {
    // Ignore the error: the guest has ended, and `#watch` says how.
    const result = await hypervisor.selfCheck?.verify(this.#guest).catch(() => undefined);
    if (result === undefined) return;
    const { ok, blocksChecked, errors } = result;
    this.console.add(
      ok ? `self-check passed: ${blocksChecked} blocks\n` : `self-check failed: ${errors.join("; ")}\n`,
    );
  }
}

/**
 * Returns the size of each disk as the guest sees it. Throws TRIAL_REFUSED if a qcow2 image names another file than its
 * layer: the image comes from another host, and QEMU would open that file on this one.
 */
export async function diskSizesOf(
  { domain, vbds }: Pick<DiskSnapshot, "domain" | "vbds">,
  host: string,
): Promise<number[]> {
  const sizes = withFormats(domain, vbds).map(async ({ name, isQcow2, layer, store }) => {
    if (!isQcow2) return store.sizeBytes;
    const head = Buffer.alloc(HEAD_BYTES);
    await store.read(0, head.subarray(0, store.sizeBytes));
    const other = otherFileIn(head, layer);
    if (other === undefined) return Number(head.readBigUInt64BE(24));
    const reason = `the qcow2 image of ${name} names a ${other}`;
    throw new NodeError("TRIAL_REFUSED", {
      domain: domain.name,
      host,
      reason,
      remedy: "on the VM's host, merge the image and that file into one",
    });
  });
  return Promise.all(sizes);
}
