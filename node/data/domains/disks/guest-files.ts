/**
 * Makes sure that this process uses the very files that a VM's guest uses. A path proves nothing (held-file.ts).
 *
 * A guest that Sojourn starts gets its files from this process, which holds them from then on. A guest that libvirt
 * starts opens them itself, so its process is looked at. A note tells the next daemon which files these are.
 */

import { lstatSync, mkdirSync, readFileSync, realpathSync, rmSync, statSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { z } from "zod";
import { toType } from "../../../../protocol/command-text.ts";
import { quietly } from "../../../../protocol/errors.ts";
import { currentBootId } from "../../../../storage/files/boot-id.ts";
import { fileIdOf, type HeldFile, holdAll } from "../../../../storage/files/held-file.ts";
import { linksOf, linksOfAll, linkTo, nameOfLink } from "../../../../storage/files/process-files.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { NodeError } from "../../../errors/errors.ts";
import { isAlive, type ProcessFile } from "../../../hypervisors/domain-folder.ts";
import { type Hypervisor, hasEnded } from "../../../hypervisors/hypervisor.ts";
import type { GuestBond } from "../../attachment/attachment.ts";
import { isGone } from "./deleted-disks.ts";

type Domain = { record: { name: string; config: string }; hypervisor: Pick<Hypervisor, "manager"> };

export type FilesOfDomain = {
  record: Pick<DomainRecord, "id" | "name" | "config">;
  hypervisor: Hypervisor;
  /** The paths of the VM's disks, in their order. */
  paths: readonly string[];
  notePath: string;
};

/**
 * Where a guest's files were found. `ways`: for each disk, a path that leads to its file. `guest`: its process, if
 * libvirt started it.
 */
export type Located = { ways: readonly string[]; guest?: ProcessFile };

/**
 * The stored note of a guest's files. `files`: each file's id, by its path. `guest`: its process, if another program
 * started it.
 */
const Note = z.object({
  bootId: z.string(),
  guest: z.object({ pid: z.int(), startTime: z.string() }).optional(),
  files: z.record(z.string(), z.string().optional()),
});
type Note = z.infer<typeof Note>;

/** The files of a VM whose disks are open. */
export class GuestFiles implements GuestBond {
  readonly held: readonly HeldFile[];
  readonly #domain: FilesOfDomain;
  #guest: ProcessFile | undefined;
  #hasOtherFiles = false;
  #goneAtEnd: HeldFile[] | undefined;

  constructor(domain: FilesOfDomain, { ways, guest }: Located) {
    this.#domain = domain;
    this.#guest = guest;
    this.held = holdAll(domain.paths.map((path, vbd) => ({ path, via: ways[vbd]! })));
  }

  get isOutdated(): boolean {
    return this.#hasOtherFiles || (this.#guest !== undefined && !isAlive(this.#guest));
  }

  get isDisplaced(): boolean {
    return this.held.some(({ isDisplaced }) => isDisplaced);
  }

  /** True if a file would be lost with the guest: it is deleted, or a mount hides it. */
  get hasDeleted(): boolean {
    return this.held.some(
      ({ link }) => statSync(link, { throwIfNoEntry: false })?.nlink === 0 || isHidden(link),
    );
  }

  /** The files that were deleted while the guest ran, and that nothing has replaced. */
  get gone(): HeldFile[] {
    return (this.#goneAtEnd ?? this.held).filter(isGone);
  }

  /** Call this when the guest has ended. A file that is deleted afterwards stays deleted. */
  ended(): void {
    this.#goneAtEnd = this.gone;
  }

  /** False if the guest has closed a displaced file. Its QEMU has then opened the path anew. */
  get keepsDisplaced(): boolean {
    return this.held.every((file) => !file.isDisplaced || this.#guestsLinkTo(file) !== undefined);
  }

  admit(process?: ProcessFile): boolean {
    if (this.#guest === undefined) {
      const { hypervisor, record } = this.#domain;
      if (process !== undefined) this.#refuseDeletedIn(process);
      this.#guest = process ?? hypervisor.manager?.processOf(record.config);
      this.#hasOtherFiles ||= !this.keepsDisplaced;
      if (!this.#hasOtherFiles) this.note();
    }
    return !this.isOutdated;
  }

  /** Call this when Sojourn has started a guest on these files. It takes the place of a crashed one. */
  started(): void {
    this.#goneAtEnd = undefined;
    if (!this.isOutdated) return;
    this.#guest = undefined;
    this.#hasOtherFiles = false;
  }

  /** Says which files are displaced, and what to do. */
  get displacements(): NodeError[] {
    return this.held
      .filter(({ isDisplaced }) => isDisplaced)
      .map((file) => displacedError(this.#domain, file.path, this.#guestsLinkTo(file) ?? file.link));
  }

  refuseDisplaced(): void {
    const [displacement] = this.displacements;
    if (displacement !== undefined) throw displacement;
  }

  /** Writes the note for the next daemon. It need not be durable, because no guest outlives a loss of power. */
  note(): void {
    const { notePath } = this.#domain;
    const files = Object.fromEntries(this.held.map(({ path, link }) => [path, fileIdOf(link)]));
    const note: Note = { bootId: currentBootId(), guest: this.#guest, files };
    try {
      mkdirSync(dirname(notePath), { recursive: true, mode: 0o700 });
      writeFileSync(notePath, JSON.stringify(note));
    } catch {
      // Ignore a full file system: the guest must still get its disks, and an empty note is read as no note.
    }
  }

  close(): void {
    for (const file of this.held) file.close();
  }

  #refuseDeletedIn({ pid }: ProcessFile): void {
    const links = linksOf(pid);
    for (const { path, link } of this.held) {
      if (deletedAs(path, links) !== undefined && linkTo(fileIdOf(link), links) === undefined)
        throw displacedError(this.#domain, path);
    }
  }

  #guestsLinkTo({ link }: HeldFile): string | undefined {
    return this.#guest && linkTo(fileIdOf(link), linksOf(this.#guest.pid));
  }
}

/** Like `vbds.displacements`, for regular checks and reports. It makes synchronous calls only to a displaced file. */
export async function displacementsLater(
  vbds: { guestFiles(domain: string): GuestFiles | undefined; displacements(domain: string): NodeError[] },
  domain: string,
): Promise<NodeError[]> {
  const displaced = await Promise.all(
    vbds.guestFiles(domain)?.held.map((file) => file.isDisplacedLater()) ?? [true],
  );
  return displaced.includes(true) ? vbds.displacements(domain) : [];
}

/** Finds the files that the VM's guest uses, or that its next guest will. Throws VBD_REPLACED if one cannot be found. */
export async function locate(domain: FilesOfDomain, detached: readonly string[] = []): Promise<Located> {
  const { record, hypervisor, paths, notePath } = domain;
  const stored = readNote(notePath);
  const note = stored?.guest === undefined || isAlive(stored.guest) ? stored : undefined;
  const guest = hypervisor.manager?.processOf(record.config);
  const mayDiffer = hypervisor.manager ? guest !== undefined : !paths.every((path) => isAsNoted(path, note));
  if (!mayDiffer || hasEnded(await hypervisor.status(record.id))) return { ways: paths };
  if (guest === undefined) return { ways: locateNoted(domain) };
  const links = linksOf(guest.pid);
  const noted = note?.guest?.pid === guest.pid ? note.files : {};
  const ways = paths.map((path) => {
    const link = linkTo(noted[path], links) ?? linkTo(fileIdOf(path), links) ?? deletedAs(path, links);
    // The guest has closed the file of a disk that it no longer has.
    if (link === undefined && detached.includes(path)) return path;
    if (link === undefined) throw displacedError(domain, path);
    return fileIdOf(link) === fileIdOf(path) ? path : link;
  });
  return { ways, guest };
}

/** Per disk: a path that leads to the file which the last daemon held. Throws VBD_REPLACED if there is none. */
export function locateNoted(domain: FilesOfDomain): string[] {
  const note = readNote(domain.notePath);
  return domain.paths.map((path) => {
    const way = isAsNoted(path, note) ? path : linkTo(note?.files[path], linksOfAll());
    if (way === undefined) throw displacedError(domain, path);
    return way;
  });
}

/** True if the note has another file for this path than the one that is there now. */
export function differsFromNote(notePath: string, path: string): boolean {
  return !isAsNoted(path, readNote(notePath));
}

export function removeNote(notePath: string): void {
  // There is no note, or the file system has become read-only.
  quietly(() => rmSync(notePath));
}

function isAsNoted(path: string, note: Note | undefined): boolean {
  const id = note?.files[path];
  return id === undefined || id === fileIdOf(path);
}

/** Returns the link to a deleted file that had this path. */
function deletedAs(path: string, links: readonly string[]): string | undefined {
  const real = quietly(() => realpathSync(path)) ?? path;
  return links.find((link) => {
    const { name, isDeleted } = nameOfLink(link);
    return isDeleted && name === real;
  });
}

/** True if the linked file is not deleted, but its name no longer leads to it: a mount has come or gone. */
function isHidden(link: string): boolean {
  const { name, isDeleted } = nameOfLink(link);
  const [used, named] = [link, name].map((way) => fileIdOf(way));
  // Leave out devices: libvirt gives its QEMU a /dev of its own.
  return !isDeleted && used !== named && used?.startsWith("file ") === true;
}

function readNote(notePath: string): Note | undefined {
  try {
    const note = Note.parse(JSON.parse(readFileSync(notePath, "utf8")));
    return note.bootId === currentBootId() ? note : undefined;
  } catch {
    return undefined;
  }
}

/**
 * Tells the user that a running guest's disk is no longer the file at its path, and how to keep either file. `link`
 * leads to the guest's file; undefined if that was not found.
 */
function displacedError(domain: Domain, path: string, link?: string): NodeError {
  const { name } = domain.record;
  const { uses, keep, mayBeOlder } = fateOf(domain, path, link);
  const remedy =
    mayBeOlder || fileIdOf(path) === undefined
      ? keep
      : `${keep}; to boot from the new file instead, ${restartOf(name)}`;
  return new NodeError("VBD_REPLACED", { domain: name, path, uses, remedy });
}

/** Returns what the guest uses, and how to keep that. `mayBeOlder`: the file at the path may be outdated. */
function fateOf(
  { record: { name, config }, hypervisor }: Domain,
  path: string,
  link: string | undefined,
): { uses: string; keep: string; mayBeOlder?: true } {
  if (link === undefined) return { uses: "another file", keep: `move the guest's file back to ${path}` };
  const { name: now, isDeleted } = nameOfLink(link);
  if (!isDeleted && !isHidden(link)) {
    const isLink =
      lstatSync(path, { throwIfNoEntry: false })?.isSymbolicLink() ||
      statSync(link, { throwIfNoEntry: false })?.isBlockDevice();
    const back = isLink ? toType`ln -sfn ${now} ${path}` : toType`mv --backup=numbered ${now} ${path}`;
    return { uses: now, keep: `${back} puts the guest's disk back` };
  }
  const copy = toType`cp --backup=numbered --sparse=always ${link} ${path}`;
  const keep =
    hypervisor.manager === undefined
      ? `${toType`sojourn migrate ${name} HOST`} or ${toType`sojourn backup ${name} --to FOLDER`} saves the guest's disk; ${toType`sojourn destroy ${name}`} gives it up`
      : `to keep the guest's disk, ${toType`virsh suspend ${hypervisor.manager.uuidOf(config)}`}, ${copy}, ${restartOf(name)}`;
  if (isDeleted) return { uses: "a deleted file, which can be lost when the guest ends", keep };
  const uses = "a file that a mount or unmount has hidden; a file that is visible there may be older";
  return { uses, keep, mayBeOlder: true };
}

function restartOf(name: string): string {
  return `${toType`sojourn destroy ${name}`} and ${toType`sojourn start ${name}`}`;
}
