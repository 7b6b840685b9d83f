/**
 * Carries a libvirt VM's UEFI variables and its TPM's state. Both are small files beside the disks, so they travel in
 * the VM's settings: with a VM that is off, and with each recovery point of a replicated one. A running VM's memory
 * stream brings newer ones, which QEMU writes over these.
 *
 * The settings may be older than this host's files. So a host overwrites its files only with a state from another
 * host, and only once. A note in `<folder>/<the domain's UUID>` records what it needs to decide that.
 */

import { createHash, randomBytes } from "node:crypto";
import { constants, lstatSync } from "node:fs";
import { mkdir, readFile, rename, rm } from "node:fs/promises";
import { dirname, join } from "node:path";
import { gunzipSync, gzipSync } from "node:zlib";
import { isPresent } from "../../../storage/files/missing.ts";
import { makeFolder, setOwnerAndMode } from "../../../storage/files/own-files.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { badSpec, immovable } from "../errors.ts";
import { type FirmwareState, PACKED_MAX } from "./config.ts";
import { type Firmware, isInLibvirtsFolder, NVRAM_FOLDER } from "./firmware.ts";

const TPM_FOLDER = "/var/lib/libvirt/swtpm";
/** The files in which swtpm keeps a TPM that is off, by the TPM's version. */
const TPM_FILES = { tpm2: "tpm2/tpm2-00.permall", tpm1: "tpm1.2/tpm-00.permall" } as const;
/** libvirt's mode for these folders. It gives the files to the users of QEMU and swtpm, who must be able to reach them. */
const PASSABLE = 0o711;
const FILE_BYTES_MAX = 64 << 20;
const READS_MAX = 10;
const QCOW2_MAGIC = "QFI\xfb";

/**
 * `mark`: a random id that labels the firmware states read on this host, so that it recognises its own. `written`: the
 * digest of the last state from another host that this host wrote to its files.
 */
type Note = { mark: string; written?: string };

export class FirmwareStates {
  readonly #notes: string;
  readonly #root: string;

  /** `root`: the folder with the host's files. */
  constructor(dataDir: string, root = "/") {
    this.#notes = join(dataDir, "libvirt", "firmware");
    this.#root = root;
  }

  /**
   * Returns the path for an arriving VM's UEFI variables. The file is named by UUID, so no other VM shares it. `before`
   * is the VM's earlier firmware on this host. If that had its file in a custom folder, the file is reused.
   */
  nvramOf(uuid: string, before?: Firmware): string {
    const path = before?.nvram?.path;
    if (path !== undefined && !isInLibvirtsFolder(path)) return path;
    return join(NVRAM_FOLDER, `sojourn-${uuid}_VARS.fd`);
  }

  /**
   * Reads the UEFI variables and the TPM state of a VM of this host. `machines`: its firmware now and at its next
   * start. Returns undefined if the VM has neither UEFI variables nor a TPM.
   */
  async read(uuid: string, machines: readonly Firmware[]): Promise<FirmwareState | undefined> {
    if (machines.every(({ nvram, tpm }) => nvram === undefined && tpm === undefined)) return undefined;
    const [nvram] = machines.flatMap((machine) => machine.nvram?.path ?? []);
    const state: FirmwareState = { mark: (await this.#note(uuid)).mark };
    for (const [key, path] of this.#files(uuid, nvram)) {
      const bytes = await settled(path);
      if (bytes === undefined) continue;
      state[key] = gzipSync(bytes).toString("base64");
      if (state[key].length > PACKED_MAX)
        throw immovable(
          `${path} is too large to migrate`,
          "remove UEFI variables that the guest does not need",
        );
    }
    return state;
  }

  /**
   * Writes the state to this host's files, unless those are newer. They are durable when this resolves. `nvram`: the file
   * for the UEFI variables.
   */
  async write(uuid: string, state: FirmwareState | undefined, nvram = this.nvramOf(uuid)): Promise<void> {
    if (state === undefined) return;
    const note = await this.#note(uuid);
    const digest = createHash("sha256").update(JSON.stringify(state)).digest("hex");
    const isNews = state.mark !== note.mark && digest !== note.written;
    for (const [key, path] of this.#files(uuid, nvram)) {
      const packed = state[key];
      if (!isNews && isPresent(path)) continue;
      if (packed === undefined) await rm(path, { force: true });
      else await writeState(path, unpacked(packed));
    }
    if (isNews) await this.#keep(uuid, { mark: note.mark, written: digest });
  }

  /**
   * Lets `write` store a state again that it has stored before. Call this only when another host's data has replaced the
   * VM's disks: the state that comes with that data belongs to it, even if this host's files are newer.
   */
  async forgetWritten(uuid: string): Promise<void> {
    const { mark, written } = await this.#note(uuid);
    if (written !== undefined) await this.#keep(uuid, { mark });
  }

  /**
   * Moves the UEFI variables of a VM that has left to the path `nvramOf`. At their old path, a new VM of the same name
   * would use them. A file in a folder that a user has chosen stays there, as the disks do.
   */
  async putAway(uuid: string, { nvram }: Firmware): Promise<void> {
    if (nvram === undefined || !isInLibvirtsFolder(nvram.path)) return;
    const [from, to] = [nvram.path, this.nvramOf(uuid)].map((path) => join(this.#root, path));
    // Ignore the error: the file was never created, or it is on another file system.
    await rename(from!, to!).catch(() => undefined);
  }

  /** Removes this host's copy of the UEFI variables and TPM state of a VM that is on another host. */
  async remove(uuid: string): Promise<void> {
    const paths = [this.nvramOf(uuid), join(TPM_FOLDER, uuid)].map((path) => join(this.#root, path));
    for (const path of [...paths, join(this.#notes, uuid)]) await rm(path, { recursive: true, force: true });
  }

  #files(uuid: string, nvram: string | undefined): ["nvram" | "tpm1" | "tpm2", string][] {
    const tpm = (key: keyof typeof TPM_FILES): string => join(this.#root, TPM_FOLDER, uuid, TPM_FILES[key]);
    const files: ["tpm1" | "tpm2", string][] = [
      ["tpm1", tpm("tpm1")],
      ["tpm2", tpm("tpm2")],
    ];
    return nvram === undefined ? files : [["nvram", join(this.#root, nvram)], ...files];
  }

  async #note(uuid: string): Promise<Note> {
    const path = join(this.#notes, uuid);
    if (isPresent(path)) return JSON.parse(await readFile(path, "utf8")) as Note;
    const note = { mark: randomBytes(8).toString("hex") };
    await this.#keep(uuid, note);
    return note;
  }

  async #keep(uuid: string, note: Note): Promise<void> {
    await mkdir(this.#notes, { recursive: true, mode: 0o700 });
    await replaceFile(join(this.#notes, uuid), JSON.stringify(note));
  }
}

/** Throws HYPERVISOR_BAD_SPEC if the UEFI variables or the TPM state are damaged, too large, or refer to another file. */
export function checkState({ nvram, tpm1, tpm2 }: FirmwareState): void {
  for (const packed of [nvram, tpm1, tpm2]) if (packed !== undefined) unpacked(packed);
}

/** Decodes and decompresses a file from the VM's settings. Throws HYPERVISOR_BAD_SPEC. */
export function unpacked(packed: string): Buffer {
  let bytes: Buffer;
  try {
    bytes = gunzipSync(Buffer.from(packed, "base64"), { maxOutputLength: FILE_BYTES_MAX });
  } catch {
    throw badSpec("config", "its UEFI variables or its TPM's state are damaged");
  }
  if (namesOtherFile(bytes)) throw badSpec("config", "the file of its UEFI variables names another file");
  return bytes;
}

/**
 * True if `bytes` is a qcow2 image whose header could make QEMU open a backing file or a data file of this host. Some
 * distributions store UEFI variables as qcow2.
 */
function namesOtherFile(bytes: Buffer): boolean {
  if (bytes.toString("latin1", 0, 4) !== QCOW2_MAGIC) return false;
  return bytes.length < 80 || bytes.readBigUInt64BE(8) !== 0n || (bytes[79]! & 4) !== 0;
}

/** Replaces the file, and keeps its owner and mode: libvirt does not set them for a VM that has `relabel='no'`. */
async function writeState(path: string, bytes: Buffer): Promise<void> {
  makeFolder(dirname(path), PASSABLE);
  const before = lstatSync(path, { throwIfNoEntry: false });
  await replaceFile(path, bytes);
  if (before?.isFile()) setOwnerAndMode(path, before);
}

/** Reads the file until two reads agree, because the guest may be writing to it. Undefined if there is no file. */
async function settled(path: string): Promise<Buffer | undefined> {
  if (!isPresent(path)) return undefined;
  // Follow only an administrator's symlink. The QEMU and swtpm accounts could link to any file on this host.
  const facts = lstatSync(path);
  if (facts.isSymbolicLink() && facts.uid !== process.geteuid?.())
    throw immovable(`${path} is a link that root does not own`, "replace it by the file itself");
  const flag = constants.O_RDONLY | (facts.isSymbolicLink() ? 0 : constants.O_NOFOLLOW);
  let bytes = await readFile(path, { flag });
  for (let reads = 1; reads < READS_MAX; reads++) {
    const again = await readFile(path, { flag });
    if (again.equals(bytes)) return bytes;
    bytes = again;
  }
  throw immovable(
    `the guest keeps writing to ${path}, so it cannot be read consistently`,
    "try again in a moment",
  );
}
