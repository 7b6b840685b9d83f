/**
 * Finds the folder that libvirt makes for each running VM. The VM's QEMU can open sockets only there, because it runs
 * as another user and often under AppArmor. So the sockets of our exports and of the memory streams are put there.
 */

import { randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { readdir } from "node:fs/promises";
import { join } from "node:path";
import { setSocketMode } from "../../../storage/files/own-files.ts";
import { HypervisorError } from "../errors.ts";
import { type OutgoingStream, serveStream } from "../qemu/outgoing-stream.ts";
import type { Libvirt } from "./libvirt.ts";

const FOLDERS = "/var/lib/libvirt/qemu";
/** Lets QEMU's user open a socket. This mode is safe, because other users cannot enter the folder. */
const OPEN_TO_QEMU = 0o666;
/** libvirt puts this many characters of a VM's name into its folder's name; bytes, if its locale is not UTF-8. */
const SHORT_NAME_MAX = 20;

/** `folder`: where temporary sockets for the VM's QEMU are created. `exports`: the socket of our NBD exports. */
export type GuestSockets = { folder: string; exports: string };

export class LibvirtSockets {
  readonly #libvirt: Libvirt;
  readonly #serveExports: (unixPath: string) => Promise<unknown>;
  readonly #folders: string;
  readonly #known = new Map<string, Promise<GuestSockets>>();

  /** `serveExports` serves our NBD exports on a socket with the given path. `root` is `/` except in tests. */
  constructor(libvirt: Libvirt, serveExports: (unixPath: string) => Promise<unknown>, root = "/") {
    this.#folders = join(root, FOLDERS);
    this.#libvirt = libvirt;
    this.#serveExports = serveExports;
  }

  /** Returns the sockets of a running VM. Throws if the VM is off. */
  async of(uuid: string): Promise<GuestSockets> {
    const opening = this.#known.get(uuid);
    const known = await opening?.catch(() => undefined);
    // Another caller has begun to open the sockets meanwhile: use its result.
    if (this.#known.get(uuid) !== opening) return this.of(uuid);
    // Check that the socket still exists: libvirt deletes the folder when the VM ends.
    if (known !== undefined && existsSync(known.exports)) return known;
    const opened = this.#open(uuid);
    this.#known.set(uuid, opened);
    return opened;
  }

  async openStream(uuid: string): Promise<OutgoingStream> {
    const path = join((await this.of(uuid)).folder, `m-${randomBytes(4).toString("hex")}`);
    const stream = await serveStream(path);
    try {
      setSocketMode(path, OPEN_TO_QEMU);
    } catch (error) {
      stream.refused();
      throw error;
    }
    return stream;
  }

  async #open(uuid: string): Promise<GuestSockets> {
    const { id, name: vm } = await this.#libvirt.domain(uuid);
    // The id alone is not enough: a power cut leaves the folders of other VMs behind, and libvirt counts from 1 again.
    const names = shortNamesOf(vm).map((short) => `domain-${id}-${short}`);
    const entries = await readdir(this.#folders, { withFileTypes: true });
    const name = names.find((each) => entries.some((entry) => entry.name === each && entry.isDirectory()));
    if (name === undefined) {
      const reason = `libvirt has no folder for the domain ${uuid} in ${FOLDERS}`;
      throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
    }
    const folder = join(this.#folders, name);
    const exports = join(folder, "sojourn");
    await this.#serveExports(exports);
    setSocketMode(exports, OPEN_TO_QEMU);
    return { folder, exports };
  }
}

function shortNamesOf(name: string): string[] {
  return [[...name].slice(0, SHORT_NAME_MAX).join(""), Buffer.from(name).toString("utf8", 0, SHORT_NAME_MAX)];
}
