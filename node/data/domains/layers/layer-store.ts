/**
 * The layers on this host. The store has no folder of its own: a base image lies beside each disk that names it, so that
 * QEMU, libvirt and `qemu-img` find it by its relative name. Folders share a layer by hard links.
 */

import { existsSync, statSync } from "node:fs";
import { mkdir } from "node:fs/promises";
import { basename, dirname } from "node:path";
import { type Layer, maskedHash, type UsedLayer, useOf, withHashes } from "../../../../protocol/layers.ts";
import {
  identityOf,
  type LayerSource,
  LayerWriter,
  piecesOf,
  type ReadPace,
  sha256Of,
  storedSha256,
  WrongLayer,
} from "../../../../storage/blocks/layer-file.ts";
import { layerIn } from "../../../../storage/blocks/qcow2-backing.ts";
import { otherFileOf } from "../../../../storage/blocks/qcow2-layout.ts";
import { errnoOf, storageErrorOf } from "../../../../storage/errors.ts";
import { occupiedBytes } from "../../../../storage/files/path-size.ts";
import { KeyedLock } from "../../../../storage/queues.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { ReceptionRoom } from "../../transfer/reception-room.ts";
import type { LayerGate, WrongFile } from "../disks/gate/layer-gate.ts";
import type { LayerNotes, Notes } from "./layer-notes.ts";

/** A layer, and where this host needs it. `below`: the name of the next layer in its disk's chain. `restored`: see `WrongFile`. */
export type Placed = { layer: Layer; path: string; below?: string | undefined; restored?: string };

export type LayerStoreDeps = {
  room: Pick<ReceptionRoom, "demand"> | undefined;
  /** True for a folder that belongs to another program, such as libvirt. */
  isForeign(folder: string): boolean;
  gate: LayerGate;
};

export class LayerStore {
  readonly #notes: LayerNotes;
  readonly #deps: LayerStoreDeps;
  readonly #hashing = new KeyedLock();
  readonly #writing = new KeyedLock();

  constructor(notes: LayerNotes, deps: LayerStoreDeps) {
    this.#notes = notes;
    this.#deps = deps;
  }

  /**
   * Returns the SHA-256 of the source. Reads the file only if it has changed since the last call. Throws FILE_UNUSABLE if
   * it changes meanwhile.
   */
  sha256Of(source: LayerSource): Promise<string> {
    const { path, head } = source;
    const over = head && layerIn(head);
    return this.#hashing.run(path, async () => {
      const identity = identityOf(path);
      const { hashes } = this.#notes.now;
      // Also accept a hash that was noted under another path of the same file.
      const knownPath = [path, ...Object.keys(hashes)].find((other) => {
        const note = hashes[other];
        return note?.identity === identity && note?.over === over && isSameFile(other, path);
      });
      const known = knownPath === undefined ? undefined : hashes[knownPath];
      if (known !== undefined && knownPath === path) return known.sha256;
      const sha256 = known?.sha256 ?? (await sha256Now(source));
      if (identityOf(path) !== identity) {
        const remedy = "try again when no program writes to the file any more";
        throw new NodeError("FILE_UNUSABLE", { path, reason: "the file changed while it was read", remedy });
      }
      await this.#remember(path, { ...known, sha256, over });
      return sha256;
    });
  }

  /** True if the file at `path` has the layer's contents. */
  async has({ layer, path }: Placed): Promise<boolean> {
    const facts = statSync(path, { throwIfNoEntry: false });
    if (facts === undefined) return false;
    return facts.size === layer.sizeBytes && (await this.sha256Of({ path })) === layer.sha256;
  }

  /** Returns a file of this host that has the layer's contents, under any name; undefined if none is known. */
  async find(layer: Layer): Promise<string | undefined> {
    for (const [path, { sha256, over }] of Object.entries(this.#notes.now.hashes)) {
      if (sha256 === layer.sha256 && over === undefined && (await this.has({ layer, path }))) return path;
    }
    return undefined;
  }

  /** Like `has`, but always re-hashes the file. Updates the cached hash for all paths of that file. */
  async reread({ layer, path }: Placed, pace?: ReadPace): Promise<boolean> {
    const identity = identityOf(path);
    if (identity === undefined) return false;
    const sha256 = await storedSha256(path, pace);
    if (identityOf(path) !== identity) return this.has({ layer, path });
    const isSound = sha256 === layer.sha256;
    const outdatedIn = (hashes: Notes["hashes"]) =>
      Object.entries(hashes).filter(
        ([other, note]) =>
          note.identity === identity &&
          note.over === undefined &&
          note.sha256 !== sha256 &&
          isSameFile(other, path),
      );
    if (outdatedIn(this.#notes.now.hashes).length > 0)
      await this.#notes.change(({ hashes }) => {
        for (const [other, note] of outdatedIn(hashes)) {
          // A file that a program has written to does not become a damaged layer.
          const isDamaged = !isSound && (note.beforeDamage ?? note.sha256) === layer.sha256;
          hashes[other] = { identity, sha256, ...(isDamaged && { beforeDamage: layer.sha256 }) };
        }
      });
    return isSound;
  }

  /** Like `find`, but reads the file. */
  async findSound(layer: Layer, pace?: ReadPace): Promise<string | undefined> {
    for (;;) {
      const path = await this.find(layer);
      if (path === undefined || (await this.reread({ layer, path }, pace))) return path;
    }
  }

  /** Returns the SHA-256 that the file should have, if `reread` has found it damaged. */
  sha256BeforeDamage(path: string): string | undefined {
    const note = this.#notes.now.hashes[path];
    return note?.beforeDamage !== undefined && note.identity === identityOf(path)
      ? note.beforeDamage
      : undefined;
  }

  /** True if the layer's file no longer has the contents that its name says, and that is no damage. */
  async isWritten(path: string): Promise<boolean> {
    const sha256 = this.sha256BeforeDamage(path) ?? (await this.sha256Of({ path }));
    return !basename(path).includes(sha256);
  }

  /** Returns the files that `reread` has found to be damaged copies of the layer. */
  damagedFiles({ sha256 }: Layer): string[] {
    return Object.keys(this.#notes.now.hashes).filter((path) => this.sha256BeforeDamage(path) === sha256);
  }

  /** Returns LAYER_DAMAGED or LAYER_MISSING, for a layer that `find` does not find. */
  lackOf(domain: string, layer: UsedLayer): NodeError {
    const [path] = this.damagedFiles(layer);
    const facts = { domain, use: useOf(layer) };
    return path === undefined
      ? new NodeError("LAYER_MISSING", facts)
      : new NodeError("LAYER_DAMAGED", { ...facts, path });
  }

  /** Puts a repaired layer into the other folders that shared the damaged file. Never changes the user's own files. */
  async replaceDamaged(mended: Placed): Promise<void> {
    for (const path of this.damagedFiles(mended.layer))
      if (basename(path) === basename(mended.path))
        await this.exclusive(path, () => this.put({ ...mended, path }, { path: mended.path }));
  }

  /** Replaces masked hashes with full ones for layers known here. Only for answering `plan`, never to run a guest. */
  unmasked<Domain extends { config: string }>(domain: Domain): Domain {
    const known = new Map(
      Object.values(this.#notes.now.hashes).map(({ sha256 }) => [maskedHash(sha256), sha256]),
    );
    return withHashes(domain, (sha256) => known.get(sha256) ?? sha256);
  }

  /** Runs `work` while nothing else writes or deletes the layer at `path`. */
  exclusive<T>(path: string, work: () => Promise<T>): Promise<T> {
    return this.#writing.run(path, work);
  }

  /**
   * Puts the layer in its place, from `source` or from any file of this host with its contents. Returns false if there is
   * none. The caller holds `exclusive`. A file with other contents stays until the layer is whole. Throws DESTINATION_FULL, `WrongLayer`, and the errors of `refuseReplacing`.
   */
  async put(placed: Placed, source?: LayerSource): Promise<boolean> {
    const { layer, path } = placed;
    if (await this.has(placed)) {
      refuseOtherFiles(placed);
      return true;
    }
    const from = source ?? { path: await this.find(layer) };
    if (from.path === undefined) return false;
    if (source?.head === undefined) refuseOtherFiles({ ...placed, path: from.path });
    await this.#makeFolder(dirname(path));
    if (source?.head === undefined && (await this.#deps.gate.link(from.path, this.#wrongFile(placed))))
      return this.has(placed);
    await this.#deps.room?.demand(occupiedBytes(from.path), { folder: dirname(path) });
    await this.write(placed, async (writer) => {
      const pieces = piecesOf({ path: from.path!, head: source?.head }, { offset: writer.offset });
      for await (const piece of pieces) await writer.write(piece);
    });
    return true;
  }

  /**
   * Lets `fill` write the rest of the layer, checks it, and gives it its name. If `fill` throws, what it has written is
   * kept for the next call. The caller holds `exclusive`. Throws `WrongLayer`.
   */
  async write(placed: Placed, fill: (writer: LayerWriter) => Promise<void>): Promise<void> {
    const { layer, path, below } = placed;
    await this.refuseReplacing(placed);
    let writer: LayerWriter | undefined;
    try {
      await this.#makeFolder(dirname(path));
      writer = await LayerWriter.open(path, layer);
      await fill(writer);
      await this.#deps.gate.makeWay(this.#wrongFile(placed));
      await writer.finish(below);
    } catch (error) {
      throw error instanceof Error && "syscall" in error ? storageErrorOf(error, "write") : error;
    } finally {
      await writer?.close();
    }
    await this.#remember(path, { sha256: layer.sha256, over: undefined });
  }

  /** See `LayerGate.refuseReplacing`. Call this for a file that does not have the layer's contents. */
  refuseReplacing(placed: Placed): Promise<void> {
    return this.#deps.gate.refuseReplacing(this.#wrongFile(placed));
  }

  #wrongFile({ layer, path, restored }: Placed): WrongFile {
    // Nothing is committed into a CD or a kernel.
    return { path, restored, isWritten: "disk" in layer && this.sha256BeforeDamage(path) === undefined };
  }

  /** Creates the layer's folder, unless it is libvirt's: guests could not access it, and it may just be unmounted. */
  async #makeFolder(path: string): Promise<void> {
    if (this.#deps.isForeign(path) && !existsSync(path)) {
      const reason = "this folder for libvirt's disks and base images is missing";
      const remedy = "mount or create it, or name another with libvirt.imageFolder in config.json";
      throw new NodeError("FILE_UNUSABLE", { path, reason, remedy });
    }
    await mkdir(path, { recursive: true, mode: 0o700 });
  }

  #remember(path: string, note: Omit<Notes["hashes"][string], "identity">): Promise<void> {
    const identity = identityOf(path) ?? "";
    return this.#notes.change(({ hashes }) => {
      for (const other of Object.keys(hashes)) if (!existsSync(other)) delete hashes[other];
      hashes[path] = { ...note, identity };
    });
  }
}

/**
 * Throws `WrongLayer` if the file, as this layer, would name another file than the next layer. The right contents do not
 * rule that out: another host may send an image as a raw layer, and then ask for it as a qcow2 layer.
 */
function refuseOtherFiles({ layer, below, path }: Placed): void {
  const other = layer.format === "qcow2" ? otherFileOf(path, below) : undefined;
  if (other !== undefined) throw new WrongLayer(`it names a ${other} that is not among the VM's base images`);
}

async function sha256Now(source: LayerSource): Promise<string> {
  try {
    return await sha256Of(source);
  } catch (cause) {
    const reason = `the file cannot be read (${errnoOf(cause)})`;
    const remedy = "the daemon's user must be able to read it";
    throw new NodeError("FILE_UNUSABLE", { path: source.path, reason, remedy }, { cause });
  }
}

function isSameFile(one: string, other: string): boolean {
  const [first, second] = [one, other].map((path) => statSync(path, { bigint: true, throwIfNoEntry: false }));
  return first !== undefined && first.dev === second?.dev && first.ino === second.ino;
}
