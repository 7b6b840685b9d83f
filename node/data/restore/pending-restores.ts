/**
 * Notes each restore's files before they are made, and finishes or undoes a restore, also after a crash.
 *
 * One commit of the journal decides a restore: it gives the VM all its new files at once, under their temporary names.
 * Before it, the VM is untouched, and the new files are deleted. After it, the VM is wholly restored, and what remains
 * is to put the old files aside and the new ones in their places. Each of those steps may be repeated.
 */

import { statSync } from "node:fs";
import { chmod, chown, mkdir, readFile, rename, rm, stat } from "node:fs/promises";
import { basename, join } from "node:path";
import { z } from "zod";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { zeroParts } from "../../../storage/blocks/zero-parts.ts";
import { syncDirectoryOf } from "../../../storage/files/byte-file.ts";
import { isPresent, namesIn, unlessMissing } from "../../../storage/files/missing.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import type { WritableFile } from "../../../storage/files/writable-file.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";
import { readImage } from "../../formats/backup/image-blocks.ts";
import { isOff } from "../../hypervisors/hypervisor.ts";
import { closing } from "../../system/closing.ts";
import type { Log } from "../../system/log.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { openWritable } from "../attachment/copy-attachment.ts";
import { enlarge } from "../domains/changes/resize-vbd.ts";
import type { Copy } from "../domains/disks/gate/own-copies.ts";
import { identified } from "../domains/disks/vbd-identity.ts";
import { differences } from "./differences.ts";
import { removeReplaced, replacedFolder } from "./replaced-states.ts";
import type { Plan, PlanDeps } from "./restore-plan.ts";

const Move = z.object({
  name: z.string(),
  staged: z.string(),
  path: z.string(),
  place: z.string(),
  isFixed: z.boolean(),
});
type Move = z.infer<typeof Move>;

const PendingRestore = z.object({
  domain: z.string(),
  stamp: z.string(),
  isNew: z.boolean(),
  moves: z.array(Move),
  /** Set just before the commit. The records of the VM's disks have these export tokens if the commit was written. */
  switching: z
    .object({ tokens: z.array(z.string()), renames: z.array(z.object({ from: z.string(), to: z.string() })) })
    .optional(),
});
export type PendingRestore = z.infer<typeof PendingRestore>;

export type PendingDeps = PlanDeps & { log: Log };

export function pendingOf({ record, stamp, before, disks }: Plan): PendingRestore {
  return {
    domain: record.id,
    stamp,
    isNew: before === undefined,
    moves: disks.map((disk) => Move.parse(disk)),
  };
}

export class PendingRestores {
  readonly #deps: PendingDeps;
  readonly #folder: string;

  constructor(deps: PendingDeps) {
    this.#deps = deps;
    this.#folder = join(deps.paths.dataDir, "restores");
  }

  async note(pending: PendingRestore): Promise<void> {
    await mkdir(this.#folder, { recursive: true, mode: 0o700 });
    syncDirectoryOf(this.#folder);
    await replaceFile(this.#fileOf(pending), JSON.stringify(pending));
  }

  /**
   * Finishes or undoes the restores that the last daemon has left. Call this before any VM's disks are opened. Rejects
   * only if the restores cannot be listed: any VM might then have half of its disks replaced. Does not wait for a copy
   * into a device: that may take hours, and all other VMs wait for the daemon's start.
   */
  async settleAll(): Promise<void> {
    for (const name of (await namesIn(this.#folder)).toSorted()) {
      const file = join(this.#folder, name);
      try {
        if (!name.endsWith(".json")) await rm(file, { force: true });
        else await this.#settleLeft(PendingRestore.parse(JSON.parse(await readFile(file, "utf8"))));
      } catch (error) {
        this.#logFailure(file, error);
      }
    }
  }

  async #settleLeft(pending: PendingRestore): Promise<void> {
    const { metadata, domains, log } = this.#deps;
    const { domain, stamp, moves } = pending;
    const file = this.#fileOf(pending);
    const logNotes = (notes: readonly string[] = []): void => {
      for (const note of notes)
        log.warn("an interrupted restore was finished with a problem", { file, note });
    };
    const record = await metadata.domains.get(domain);
    const paths = (await metadata.vbds.list(domain)).map(({ path }) => path);
    // From the commit until the end of the copy, the disk's record names the staged file.
    const hasToCopy = moves.some(({ isFixed, staged }) => isFixed && paths.includes(staged));
    if (record?.state !== "stopped" || !hasToCopy) return logNotes(await this.settle(pending));

    domains.unfinishedRestores.set(domain, { stamp, settle: () => this.settle(pending) });
    const hypervisor = domains.hypervisor(record.hypervisor);
    // Remove what is left of a dead guest, or the start-up check would open the staged files for it.
    if (hypervisor.manager === undefined && (await hypervisor.status(domain)).state === "crashed")
      await hypervisor.destroy(domain);
    log.info("an interrupted restore goes on in the background", { domain });
    const whole = await domains.jobs.begin(record, "restore");
    // The daemon's stop does not wait for this job: the next daemon repeats it.
    void domains.jobs
      .run(record, "switch", async () => logNotes(await domains.unfinishedRestores.get(domain)?.settle()))
      .catch((error: unknown) => this.#logFailure(file, error))
      .finally(whole.finish);
  }

  #logFailure(file: string, error: unknown): void {
    this.#deps.log.error("an interrupted restore could not be cleaned up", {
      file,
      reason: messageOf(error),
    });
  }

  /**
   * Finishes the restore if it was committed, and else deletes its files. Returns notes for the user. Throws
   * RESTORE_UNFINISHED if the VM's manager, such as libvirt, may still have the VM's former state, or if a
   * restored disk is missing. The restore then stays noted, and `sojourn start` settles it again.
   */
  async settle(pending: PendingRestore): Promise<string[]> {
    const { metadata, domains, self } = this.#deps;
    const { domain, stamp, switching } = pending;
    const record = await metadata.domains.get(domain);
    const vbds = await metadata.vbds.list(domain);
    const isCommitted = switching?.tokens.every((token) =>
      vbds.some(({ exportToken }) => exportToken === token),
    );
    let notes: string[] = [];
    if (!isCommitted) await this.#undo(pending, { record, vbds });
    else if (record?.owner === self && record.state === "stopped") {
      const isManaged = domains.hypervisor(record.hypervisor).manager !== undefined;
      domains.unfinishedRestores.set(domain, { stamp, settle: () => this.settle(pending) });
      try {
        if (await this.#staysOff(pending, record)) notes = await this.#finish(pending, record);
      } catch (cause) {
        if (cause instanceof NodeError && cause.code === "RESTORE_UNFINISHED") throw cause;
        if (!isManaged) {
          // The VM may start: its records name the restored disks.
          domains.unfinishedRestores.delete(domain);
          throw cause;
        }
        throw new NodeError(
          "RESTORE_UNFINISHED",
          { domain: record.name, reason: messageOf(cause) },
          { cause },
        );
      }
    }
    await rm(this.#fileOf(pending), { force: true });
    // Sync the removal: after the VM has started, its files must not be moved again.
    if (isPresent(this.#folder)) syncDirectoryOf(this.#fileOf(pending));
    if (domains.unfinishedRestores.get(domain)?.stamp === stamp) domains.unfinishedRestores.delete(domain);
    return notes;
  }

  /** Returns true if the VM is off; its manager then cannot start it. Throws if the manager does not answer. */
  async #staysOff({ isNew }: PendingRestore, record: DomainRecord): Promise<boolean> {
    const { domains } = this.#deps;
    const hypervisor = domains.hypervisor(record.hypervisor);
    const resting = isNew ? undefined : hypervisor.manager?.resting;
    const spec = domains.vbds.spec(record, await domains.vbds.vbdsOf(record));
    // Repeat this: after a reboot of the host, the adapter may have no folder by which to find the VM.
    await resting?.leaves(spec);
    const { state, isSilent } = await hypervisor.status(record.id);
    if (isSilent && hypervisor.manager !== undefined) throw new Error(`${hypervisor.kind} does not answer`);
    if (!isOff(state)) await resting?.stays(spec);
    return isOff(state);
  }

  /** Deletes the new files last: as long as all of them are there, it is certain that there was no commit. */
  async #undo(
    { domain, stamp, isNew, moves, switching }: PendingRestore,
    { record, vbds }: { record: DomainRecord | undefined; vbds: readonly VbdRecord[] },
  ): Promise<void> {
    const { domains, paths, self } = this.#deps;
    const used = vbds.flatMap(({ path, kept = [] }) => [path, ...kept.map((copy) => copy.path)]);
    const unused = moves.filter(({ staged }) => isPresent(staged) && !used.includes(staged));
    // If an error has left the note behind, the VM may have run or migrated since. Then its files stay where they are.
    const isUntouched = switching === undefined || unused.length === moves.length;
    if (isUntouched) await removeReplaced(domains.vbds.gate, domain, replacedFolder(paths, domain, stamp));
    // Let libvirt start the VM again, unless an earlier restore of it is still unfinished.
    if (isUntouched && switching && record?.owner === self && !domains.unfinishedRestores.has(domain)) {
      const spec = domains.vbds.spec(record, await domains.vbds.vbdsOf(record));
      await domains.hypervisor(record.hypervisor).manager?.resting.stays(spec);
    }
    await domains.vbds.gate.removeStates(
      domain,
      unused.map(({ staged }) => staged),
    );
    if (isNew && record === undefined && (isUntouched || unused.length > 0)) {
      await rm(paths.domainFolder(domain), { recursive: true, force: true });
      await domains.layers.forget(domain);
    }
  }

  async #finish({ moves, switching, isNew }: PendingRestore, committed: DomainRecord): Promise<string[]> {
    const { domains } = this.#deps;
    const notes: string[] = [];
    const renames = switching!.renames;
    for (const { from, to } of renames) {
      // If this is repeated after a purge, `to` is gone, and `from` is the restored disk.
      const isRestored = moves.some(({ staged, place }) => place === from && !isPresent(staged));
      if (isRestored || isPresent(to) || !isPresent(from)) continue;
      const name = moves.find(({ place }) => place === from)?.name ?? basename(from);
      await this.#putAside({ domain: committed.id, name, path: from }, to).catch((error: unknown) =>
        notes.push(`the replaced disk stays in ${from}: ${messageOf(error)}`),
      );
    }
    const missing: string[] = [];
    for (const vbd of await domains.vbds.vbdsOf(committed)) {
      const move = moves.find(({ name }) => name === vbd.name);
      if (move === undefined) continue;
      if (await isOutOfReach(vbd, move)) {
        missing.push(move.staged);
        continue;
      }
      const former = renames.find(({ from }) => from === move.place)?.to;
      await this.#move(vbd, move, former).catch((error: unknown) =>
        notes.push(
          `${vbd.name} is restored, but stays in ${move.staged} instead of ${move.path}: ${messageOf(error)}`,
        ),
      );
    }
    if (missing.length > 0) refuseMissing(committed.name, missing);
    const record = await domains.fitIfPossible(committed);
    const vbds = await Promise.all((await domains.vbds.vbdsOf(record)).map(identified));
    const hypervisor = domains.hypervisor(record.hypervisor);
    // The VM's manager, such as libvirt, forgets the VM as when it leaves this host, and gets the restored definition
    // as when it arrives.
    const spec = domains.vbds.spec(record, vbds);
    if (hypervisor.manager !== undefined && !isNew) {
      await hypervisor.manager.resting.keepHostSettings(spec);
      await hypervisor.destroy(record.id);
    }
    await hypervisor.manager?.resting.arrives(spec);
    await domains.store({ domain: record, vbds });
    return notes;
  }

  async #putAside(disk: Copy, to: string): Promise<void> {
    const { gate } = this.#deps.domains.vbds;
    await gate.refuseUsed(disk);
    if (!(await gate.rename(disk, to))) throw new Error("that path leads to other data by now");
  }

  /** Moves a disk from its temporary file to its place. `former`: where the file from that place is now. */
  async #move(
    vbd: VbdRecord,
    { staged, path, place, isFixed }: Move,
    former: string | undefined,
  ): Promise<void> {
    const { gate } = this.#deps.domains.vbds;
    // An earlier version may have stored the final path while the disk's folder was not mounted.
    if (isPresent(staged) && (vbd.path === staged || (!isFixed && vbd.path === path))) {
      if (isFixed)
        await gate.writing({ ...vbd, path: place }, (held) => copyInto(held, staged), { source: staged });
      else if (isPresent(place)) throw new Error("another file already has this path");
      else {
        if (former !== undefined && isPresent(former)) await copyPermissions(former, staged);
        await renameDurably(staged, place);
      }
    }
    if (vbd.path === staged) await gate.accept([{ ...vbd, path }]);
    try {
      if (vbd.path === staged) await this.#deps.metadata.journal.commit({ vbds: [{ ...vbd, path }] });
    } catch (error) {
      // Rename the file back, because the VM's record still has its temporary name.
      if (!isFixed) await renameDurably(place, staged);
      throw error;
    }
    if (isFixed && (await exists(place))) await rm(staged, { force: true });
  }

  #fileOf({ domain, stamp }: PendingRestore): string {
    return join(this.#folder, `${domain}-${stamp}.json`);
  }
}

/** True if the restored data is in neither of its files, as when their folder is not mounted. */
async function isOutOfReach(vbd: VbdRecord, { staged, place, isFixed }: Move): Promise<boolean> {
  // A fixed place may still have the old data: `staged` is deleted only after the record has the final path.
  return vbd.path === staged && !(await exists(staged)) && (isFixed || !(await exists(place)));
}

async function exists(path: string): Promise<boolean> {
  return (await stat(path).catch(unlessMissing)) !== undefined;
}

function refuseMissing(domain: string, files: readonly string[]): never {
  throw new NodeError("RESTORE_UNFINISHED", {
    domain,
    reason: `this host cannot find ${files.join(", ")}`,
    remedy: `mount that file system, and ${toType`sojourn start ${domain}`} finishes the restore; if it is lost, restore ${domain} again`,
  });
}

async function renameDurably(from: string, to: string): Promise<void> {
  await rename(from, to);
  syncDirectoryOf(to);
  syncDirectoryOf(from);
}

/** Another program, such as libvirt, may need the file to have its former owner. */
async function copyPermissions(from: string, to: string): Promise<void> {
  const { uid, gid, mode } = statSync(from);
  // Ignore the errors: only root may give a file away, and some file systems have no owners.
  await chown(to, uid, gid).catch(() => undefined);
  await chmod(to, mode & 0o777).catch(() => undefined);
}

/** Makes the device or file equal to `staged`, followed by zeroes. Writes only the blocks that differ. */
function copyInto(held: WritableFile, staged: string): Promise<void> {
  return closing(async (later) => {
    if (sizeOfPath(held.link) < sizeOfPath(staged)) enlarge(held.link, sizeOfPath(staged));
    const sizeBytes = sizeOfPath(held.link);
    const target = later(openWritable({ path: held.path, held, sizeBytes }));
    for await (const { offset, contents } of differences(target, later(readImage(staged, sizeBytes))))
      for (const { from, to, isZero } of zeroParts(contents))
        await (isZero
          ? target.writeZeroes(offset + from, to - from, { mayUnmap: true })
          : target.write(offset + from, contents.subarray(from, to)));
    await target.flush();
  });
}
