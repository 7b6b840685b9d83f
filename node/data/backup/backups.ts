/**
 * Serves a snapshot of a VM's disks over NBD, for backup programs. Each backup has a socket of its own, which only the
 * daemon's user can open, with one read-only export for each disk.
 */

import { randomBytes } from "node:crypto";
import { readdir, rm } from "node:fs/promises";
import { join } from "node:path";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { ReadOnlyStore } from "../../../storage/blocks/read-only-store.ts";
import { hasMigration } from "../../../storage/metadata/journal-queries.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { ExportRegistry } from "../../../storage/nbd/export-registry.ts";
import {
  CHANGED_CONTEXT,
  DAMAGED_CONTEXT,
  type StatusExtent,
} from "../../../storage/nbd/metadata-contexts.ts";
import { NbdServer } from "../../../storage/nbd/server.ts";
import { NodeError } from "../../errors/errors.ts";
import { HypervisorError } from "../../hypervisors/errors.ts";
import { isOff } from "../../hypervisors/hypervisor.ts";
import type { BackupRequest, BackupSide, ServedPoint } from "../../ipc/reader-side.ts";
import { writtenExtents } from "../domains/disks/generation-contexts.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { warningText } from "../domains/save-warnings.ts";
import { freezeFailed } from "../quiesce/freezer.ts";
import type { IncomingPoints } from "../replicas/incoming-points.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import type { BackupMarks } from "./backup-marks.ts";
import type { DiskSnapshot } from "./disk-snapshot.ts";
import { type OwnSnapshotDeps, snapshotRunning, snapshotStopped } from "./own-snapshot.ts";
import { Reading, Readings } from "./reading.ts";
import { type ReplicaSnapshotDeps, replicaSnapshot } from "./replica-snapshot.ts";
import { openLayers } from "./served-layers.ts";

export type BackupsDeps = ReplicaSnapshotDeps &
  OwnSnapshotDeps & {
    self: string;
    hostName: string;
    metadata: Metadata;
    domains: Pick<
      HostDomains,
      | "hypervisor"
      | "promptly"
      | "mine"
      | "surveyToSave"
      | "saveWarnings"
      | "disks"
      | "fit"
      | "layers"
      | "closeLeft"
    >;
    marks: BackupMarks;
    points: Pick<IncomingPoints, "held">;
    room: Pick<ReceptionRoom, "reserves">;
  };

const NO_MARK = "this replica has no record of the changes since then";
const SOCKET = /^backup-[0-9a-f]{8}$/;

export class Backups implements BackupSide {
  readonly #deps: BackupsDeps;
  readonly #open = new Readings<Reading<string | undefined>>();
  readonly #instants = new WeakMap<Reading<string | undefined>, DiskSnapshot>();

  constructor(deps: BackupsDeps) {
    this.#deps = deps;
  }

  /** Removes the sockets that a killed daemon has left. */
  async start(): Promise<void> {
    const { paths, marks } = this.#deps;
    // If the folder cannot be read, the next start cleans up.
    for (const name of await readdir(paths.runDir).catch(() => []))
      if (SOCKET.test(name)) await rm(join(paths.runDir, name), { force: true });
    await marks.start();
  }

  async stop(): Promise<void> {
    await Promise.all(this.#open.all().map((backup) => backup.end("the daemon is stopping")));
  }

  domainsRead(): string[] {
    return this.#open.domains();
  }

  begin(request: BackupRequest): Promise<ServedPoint> {
    const backup = new Reading<string | undefined>();
    return this.#open.add(request, backup, async () => {
      const { instant, source } = await this.#instantOf(request, (reason) => backup.end(reason));
      backup.defer(() => instant.close());
      const { isFrozen, notFrozen } = instant;
      if (request.quiesce && isFrozen === false) throw notQuiesced(instant);
      this.#instants.set(backup, instant);
      const changed =
        instant.changed ?? instant.vbds.map(({ store }) => BlockBitmap.full(blockCountOf(store.sizeBytes)));
      const {
        config,
        layers,
        stores,
        warning: damage,
      } = await openLayers(this.#deps.domains.layers, instant.domain, backup);
      const socketPath = await this.#serve(backup, instant, { changed, layers: stores });
      const { id: domain, name, hypervisor, memoryBytes } = instant.domain;
      const leftOut = source === "copy" ? undefined : this.#deps.domains.saveWarnings.get(domain);
      const warning = [leftOut && warningText(leftOut), instant.warning, damage].filter(Boolean).join("; ");
      return {
        domain,
        name,
        point: instant.name,
        atMs: instant.atMs,
        source,
        socketPath,
        ...(isFrozen !== undefined && { isFrozen }),
        ...(notFrozen !== undefined && { notFrozen }),
        ...(warning !== "" && { warning }),
        ...(instant.changed && { since: request.since! }),
        ...(request.since !== undefined && !instant.changed && { whyWhole: instant.whyWhole ?? NO_MARK }),
        // The name of a replica's recovery point begins with its generation.
        generation: source === "copy" ? Number.parseInt(instant.name, 10) : instant.domain.generation,
        reserves: await this.#deps.room.reserves(await this.#deps.metadata.vbds.list()),
        settings: { hypervisor, memoryBytes, config },
        ...(layers.length > 0 && { layers }),
        vbds: withFormats(instant.domain, instant.vbds).map(
          ({ name, isQcow2, store: { sizeBytes } }, vbd) => {
            return {
              name,
              format: isQcow2 ? "qcow2" : "raw",
              sizeBytes,
              changedBytes: Math.min(sizeBytes, changed[vbd]!.population * BLOCK_SIZE_BYTES),
            };
          },
        ),
      };
    });
  }

  async outcome(id: string): Promise<string | undefined> {
    const backup = this.#open.get(id);
    const outcome = await backup?.outcome;
    this.#open.delete(id);
    // This error has its own remedy: another backup would meet the same block.
    const damage = backup && this.#instants.get(backup)?.damage?.();
    if (damage !== undefined) throw damage;
    return outcome;
  }

  async end(id: string): Promise<void> {
    const backup = this.#open.get(id);
    const checked = backup && this.#instants.get(backup)?.refuseChanged?.();
    const problem = await checked?.then(() => undefined, messageOf);
    await backup?.end(problem);
  }

  async #instantOf(
    { domain: id, point, since, sinceAtMs }: BackupRequest,
    onEnd: (reason: string) => Promise<void>,
  ): Promise<{ instant: DiskSnapshot; source: ServedPoint["source"] }> {
    const { metadata, self, hostName: host, domains, marks } = this.#deps;
    const domain = await metadata.domains.get(id);
    if (domain === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
    const refuse = (reason: string, remedy: string): never => {
      throw new NodeError("BACKUP_REFUSED", { domain: domain.name, host, reason, remedy });
    };
    // Refuse a VM that has just arrived, too: its files lack blocks until the migration is over.
    const isArriving = await hasMigration(metadata, "holdsOwnDisks", id);
    if (domains.jobs.obstacle({ id }, "backup") === "migration" || isArriving)
      refuse("the VM is being migrated", "try again when the migration is over");
    const { setAside = [] } = point === undefined ? {} : await this.#deps.points.held(id);
    if (domain.owner !== self || setAside.some(({ name }) => name === point))
      return {
        instant: await replicaSnapshot(this.#deps, id, { point, since, sinceAtMs, onEnd, marks }),
        source: "copy",
      };
    if (point !== undefined)
      refuse(
        setAside.length === 0
          ? "only hosts with a replica keep earlier recovery points, not the VM's own host"
          : `it has no point ${point}`,
        "leave out --point, or type this on the host with the replica",
      );
    const present = await this.#present(domain).catch((error: unknown) => {
      if (!(error instanceof HypervisorError) || error.detail.code !== "HYPERVISOR_IMMOVABLE") throw error;
      return refuse(error.detail.reason, error.detail.remedy);
    });
    const stopped = await domains.promptly(present, async () => {
      const { state, isSilent } = await domains.hypervisor(domain.hypervisor).status(id);
      if (!isOff(state) || isSilent) return undefined;
      await domains.closeLeft(present);
      return snapshotStopped(this.#deps, present, { since });
    });
    if (stopped !== undefined) return { instant: stopped, source: "off" };
    const instant = await snapshotRunning(this.#deps, present, { since, onEnd }).catch((error: unknown) =>
      refuse(messageOf(error), "try again when that operation has finished"),
    );
    return { instant, source: "running" };
  }

  /**
   * Returns the record of this host's VM with its present disks and settings. Throws HYPERVISOR_IMMOVABLE if libvirt has
   * made a disk one that cannot be saved. Other VMs need a survey only for their kernels and CDs.
   */
  async #present(known: DomainRecord): Promise<DomainRecord> {
    const { domains } = this.#deps;
    await domains.disks.prepare(known);
    return domains.promptly(known, async () => {
      const record = await domains.fit(await domains.mine(known.id));
      const { manager, files } = domains.hypervisor(record.hypervisor);
      return manager === undefined && files === undefined ? record : domains.surveyToSave(record);
    });
  }

  /** Exports the disks and the layers under their names. Returns the path of the socket. */
  async #serve(
    backup: Reading<string | undefined>,
    instant: DiskSnapshot,
    { changed, layers }: { changed: readonly BlockBitmap[]; layers: DiskSnapshot["vbds"] },
  ): Promise<string> {
    const exports = new ExportRegistry();
    for (const [vbd, { name, store }] of [...instant.vbds, ...layers].entries()) {
      // A layer counts as changed: it is not known whether the earlier backup had it.
      const marks = changed[vbd] ?? BlockBitmap.full(blockCountOf(store.sizeBytes));
      const extentsOf = (offset: number, length: number) => writtenExtents([marks], { offset, length });
      exports.add({
        name,
        readOnly: true,
        canMultiConn: true,
        listed: true,
        store: new WatchedStore(store, (error) => void backup.end(messageOf(error))),
        description: `disk ${name} of ${instant.domain.name}, point ${instant.name}`,
        contexts: () => [
          { name: CHANGED_CONTEXT, extentsOf },
          {
            name: DAMAGED_CONTEXT,
            extentsOf: (offset, length) => damagedExtents(instant.unmended?.(vbd), { offset, length }),
          },
        ],
      });
    }
    const server = new NbdServer({ exports });
    backup.defer(async () => {
      await Promise.all(exports.names().map((name) => exports.remove(name)));
      await server.stop();
    });
    const unixPath = join(this.#deps.paths.runDir, `backup-${randomBytes(4).toString("hex")}`);
    await server.listen({ unixPath });
    return unixPath;
  }
}

function notQuiesced({ domain, name, notFrozen }: DiskSnapshot): NodeError {
  if (notFrozen !== undefined) return freezeFailed(domain, notFrozen);
  return new NodeError("GUEST_AGENT", {
    domain: domain.name,
    reason: `this replica's point ${name} was taken without a freeze`,
    remedy: "back up on the VM's own host, or give `sojourn protect` the option --quiesce",
  });
}

/** `sums`: the checksum that each damaged block should have. */
function* damagedExtents(
  sums: ReadonlyMap<number, number> = new Map(),
  { offset, length }: { offset: number; length: number },
): Generator<StatusExtent> {
  let at = offset;
  for (const [block, flags] of [...sums].sort(([a], [b]) => a - b)) {
    const [from, to] = [Math.max(at, block * BLOCK_SIZE_BYTES), (block + 1) * BLOCK_SIZE_BYTES];
    if (to <= at) continue;
    yield* [
      { length: from - at, flags: 0 },
      { length: to - from, flags },
    ];
    at = to;
  }
  yield { length: offset + length - at, flags: 0 };
}

/**
 * Reports failed reads, which a backup program in a pipe may hide. Reads as "bulk", to spare the guests' page cache.
 */
class WatchedStore extends ReadOnlyStore {
  readonly #store: BlockStore;
  readonly #onFailure: (error: unknown) => void;

  constructor(store: BlockStore, onFailure: (error: unknown) => void) {
    super(store.sizeBytes);
    this.#store = store;
    this.#onFailure = onFailure;
  }

  read(offset: number, target: Uint8Array): Promise<void> {
    return this.#watched(() => this.#store.read(offset, target, "bulk"));
  }

  extents(offset: number, length: number): Promise<Awaited<ReturnType<BlockStore["extents"]>>> {
    return this.#watched(() => this.#store.extents(offset, length));
  }

  async close(): Promise<void> {}

  async #watched<T>(ask: () => T | Promise<T>): Promise<T> {
    try {
      return await ask();
    } catch (error) {
      this.#onFailure(error);
      throw error;
    }
  }
}
