/** Runs this host's exports and imports (offline seeding). */

import { addAbortListener } from "node:events";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { layerName } from "../../../protocol/layers.ts";
import { qcow2Names } from "../../../protocol/qcow2-names.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Exported, Imported } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ExportTarget, ImportSource } from "../../formats/export/file-link.ts";
import { Contents, Ending, layersInFile } from "../../formats/export/format.ts";
import { isOff } from "../../hypervisors/hypervisor.ts";
import type { SeedingSide } from "../../ipc/seeding-side.ts";
import type { DataDeps } from "../deps.ts";
import { changeOf } from "../domains/disks/vbd-identity.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { warningText } from "../domains/save-warnings.ts";
import { type Freezer, freezeFailed } from "../quiesce/freezer.ts";
import type { IncomingPoints } from "../replicas/incoming-points.ts";
import { PointRefused } from "../replication/point-talk.ts";
import type { Replication } from "../replication/replication.ts";
import { runningDisks, type StoppedDeps, type StoppedOptions, stoppedDisks } from "../snapshot/disks.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import { type ExportDeps, ExportRun } from "./export-run.ts";
import { importLayers, type PieceCursor } from "./file-layers.ts";
import { FileSocket } from "./file-socket.ts";
import { importFile } from "./import-run.ts";

export type SeedingDeps = ExportDeps &
  DataDeps<"self" | "hostName" | "metadata" | "changed"> & {
    domains: StoppedDeps &
      Pick<
        HostDomains,
        "closeLeft" | "describe" | "fit" | "jobs" | "mine" | "promptly" | "surveyToSave" | "saveWarnings"
      >;
    points: Pick<IncomingPoints, "receiveFromFile">;
    replication: Pick<Replication, "nextNumber" | "exported">;
    freezer: Pick<Freezer, "refuseWithout">;
    room: Pick<ReceptionRoom, "reserves" | "meter" | "demand">;
  };

type ExportRequest = Parameters<SeedingSide["export"]>[1];
type ImportRequest = Parameters<SeedingSide["import"]>[1];

/** These errors have their own remedy, so they are passed on unchanged. */
const TOLD: ReadonlySet<unknown> = new Set([
  "COURIER_FILE",
  "GUEST_AGENT",
  "LAYER_DAMAGED",
  "IMPORT_REFUSED",
]);

export class Seeding implements SeedingSide {
  readonly #deps: SeedingDeps;
  readonly #links = new Map<string, FileSocket>();

  constructor(deps: SeedingDeps) {
    this.#deps = deps;
  }

  async listen(): Promise<string> {
    const link = await FileSocket.listen(this.#deps.paths.runDir);
    this.#links.set(link.path, link);
    link.signal.addEventListener("abort", () => this.#links.delete(link.path));
    return link.path;
  }

  async stop(): Promise<void> {
    for (const link of this.#links.values()) link.end("the daemon is stopping");
    await this.#deps.domains.jobs.stop(["export"]);
  }

  export(socket: string, request: ExportRequest): Promise<Exported> {
    return this.#over(socket, async (link) => {
      const known = await this.#deps.domains.mine(request.domain);
      return this.#deps.domains.jobs.run(known, "export", ({ signal }) => {
        addAbortListener(signal, () => link.end(messageOf(signal.reason)));
        return this.#export(link, known, request);
      });
    });
  }

  async #export(
    link: FileSocket,
    known: DomainRecord,
    { cluster, quiesce }: ExportRequest,
  ): Promise<Exported> {
    const { domains, metadata, freezer, self, hostName } = this.#deps;
    const { domain, isRunning } = await domains.promptly(known, async () => {
      const domain = await domains.surveyToSave(await domains.fit(await domains.mine(known.id)));
      await domains.closeLeft(domain);
      return {
        domain,
        isRunning: !isOff((await domains.hypervisor(domain.hypervisor).status(domain.id)).state),
      };
    });
    if (quiesce && isRunning) await freezer.refuseWithout(domain);
    const { id, name, generation } = domain;
    const contents: Contents = {
      ...(cluster !== undefined && { cluster }),
      source: self,
      sourceName: hostName,
      generation,
      domain: domains.describe(domain),
    };
    try {
      const attachment = domains.vbds.attachment(id);
      if (isRunning && attachment?.points === undefined)
        throw new Error("the daemon has not opened the VM's disks yet");
      const file = await link.file<ExportTarget>();
      await file.begin(contents, await this.#deps.room.reserves(await metadata.vbds.list()));
      const run = new ExportRun(this.#deps, { domain, file, signal: link.signal });
      let number = 0;
      // Allocate the export's number at snapshot time, so that later recovery points get higher numbers.
      const before = async (): Promise<void> => {
        number = await this.#deps.replication.nextNumber(id);
      };
      const writes: StoppedOptions["writes"] = () =>
        domains.promptly(domain, async () => this.#deps.writesAtRest?.(domain));
      const disks = isRunning ? runningDisks(attachment!) : await stoppedDisks(domains, domain, { writes });
      const { atMs, notFrozen, ...snapshot } = await run
        .write(disks, { quiesce: true, before })
        .catch((error: unknown) => {
          throw isRunning && domains.vbds.attachment(id) !== attachment
            ? new Error("its guest ended")
            : error;
        })
        .finally(() => disks.close());
      if (quiesce && notFrozen !== undefined) throw freezeFailed(domain, notFrozen);
      // Record the export before the file is complete: any host may then import it and adopt the VM.
      await metadata.exports.put({ domain: id, generation, number }, { sync: true });
      await this.#deps.replication.exported(domain);
      await file.finish(contents, { number, atMs, ...snapshot });
      const at = new Date(atMs).toISOString();
      const leftOut = domains.saveWarnings.get(id);
      return {
        domain: id,
        name,
        generation,
        at,
        ...snapshot,
        ...(notFrozen && { notFrozen }),
        ...(leftOut && { warning: warningText(leftOut) }),
      };
    } catch (error) {
      throw told(`export of ${name}`, error, link);
    }
  }

  import(socket: string, request: ImportRequest): Promise<Imported> {
    return this.#over(socket, (link) =>
      this.#import(link, request).catch((error: unknown) =>
        Promise.reject(told(`import of ${request.file}`, error, link)),
      ),
    );
  }

  async #import(link: FileSocket, request: ImportRequest): Promise<Imported> {
    const { points, hostName, changed } = this.#deps;
    const file = await link.file<ImportSource>();
    const described = await file.describe();
    const contents = Contents.parse(described.contents);
    const ending = Ending.optional().parse(described.ending);
    const { domain, generation, sourceName } = contents;
    const facts = {
      domain: domain.id,
      name: domain.name,
      generation,
      sourceName,
      hostName,
      ...(ending && { at: new Date(ending.atMs).toISOString() }),
    };
    const refuse = (reason: string, remedy: string): never => {
      throw new NodeError("IMPORT_REFUSED", { file: request.file, domain: domain.name, reason, remedy });
    };
    if (contents.cluster === undefined || contents.cluster !== request.cluster)
      refuse(
        `the export comes from ${sourceName}, and ${hostName} is not in the cluster that ${sourceName} was in`,
        `\`sojourn invite\` on ${sourceName} and \`sojourn join\` here make this host a member; then import again`,
      );
    if (await this.#hasAlready(contents, ending, refuse)) return { ...facts, isWhole: true, writtenBytes: 0 };
    try {
      const takeLayers = (cursor: PieceCursor): Promise<boolean> => importLayers(this.#deps, domain, cursor);
      return { ...facts, ...(await importFile(points, { contents, ending, file, takeLayers })) };
    } catch (error) {
      if (!(error instanceof PointRefused)) throw error;
      return refuse(error.message, "fix that, and run the same command again: it continues");
    } finally {
      changed(domain.id);
    }
  }

  /**
   * Whether this host's copy already equals the recovery point in the file. Calls `refuse` if the file would replace
   * newer data.
   */
  async #hasAlready(
    { domain, generation, source }: Contents,
    ending: Ending | undefined,
    refuse: (reason: string, remedy: string) => never,
  ): Promise<boolean> {
    const { metadata, self, hostName } = this.#deps;
    const known = await metadata.domains.get(domain.id);
    const elsewhere = "import it on the host that should get the replica";
    if (known?.owner === self && known.state !== "gone") refuse(`the VM itself is on ${hostName}`, elsewhere);
    if (source === self) refuse(`${hostName} is the host that exported it`, elsewhere);
    const needless = `the file is not needed; on the VM's host, ${toType`sojourn protect ${known?.name ?? domain.name} --on ${hostName}`} and \`migrate\` send only what that replica lacks`;
    if (known !== undefined && known.generation > generation)
      refuse(
        `the export is outdated: it has generation ${generation} of the VM, and ${hostName} already knows generation ${known.generation}`,
        needless,
      );
    // Raw disks never shrink, so a smaller one shows that the export is outdated. Skip qcow2 files, which can shrink.
    const grown = known?.vbds.find(
      ({ name, sizeBytes }) =>
        !qcow2Names(domain).includes(name) &&
        domain.vbds.some((vbd) => vbd.name === name && vbd.sizeBytes < sizeBytes),
    );
    if (grown !== undefined)
      refuse(
        `the VM was exported before the disk ${grown.name} was enlarged, and the replica on ${hostName} already has the new size`,
        needless,
      );
    const record = await presentPoint(metadata, { domain: domain.id, self });
    const point = record?.whole?.point;
    if (point?.generation !== generation) return false;
    if (ending === undefined || point.atMs > ending.atMs)
      refuse(
        `${hostName} has a ${ending ? "newer" : "whole"} replica, of ${new Date(point.atMs).toISOString()}`,
        needless,
      );
    if (point.atMs < ending.atMs || record?.arriving !== undefined) return false;
    const changes = (await metadata.vbds.list(domain.id)).map((vbd) => changeOf(vbd).catch(messageOf));
    return (await Promise.all(changes)).every((change) => change === undefined) && this.#isIntact(domain);
  }

  /** Whether the replica has no blocks that are marked as damaged, and has all the layers that the file would bring. */
  async #isIntact(domain: Contents["domain"]): Promise<boolean> {
    const { layers, vbds } = this.#deps.domains;
    if ((await vbds.sums.damagedBytes(domain.id)) > 0) return false;
    const inFile = layersInFile(domain).map(layerName);
    for (const placed of await layers.neededBy(domain))
      if (inFile.includes(layerName(placed.layer)) && !(await layers.store.has(placed))) return false;
    return true;
  }

  async #over<T>(socket: string, work: (link: FileSocket) => Promise<T>): Promise<T> {
    const link = this.#links.get(socket);
    if (link === undefined) throw stopped("transfer", "the export or import command has exited");
    try {
      return await work(link);
    } finally {
      link.end("the transfer has already ended");
    }
  }
}

function stopped(what: string, reason: string): NodeError {
  return new NodeError("COURIER_STOPPED", { what, reason });
}

function told(what: string, error: unknown, { signal }: FileSocket): unknown {
  if (TOLD.has((error as { code?: unknown }).code)) return error;
  return stopped(what, messageOf(signal.aborted ? signal.reason : error));
}
