/**
 * Finds the folder that libvirt makes for each running domain. The domain's QEMU can open sockets only there, because it
 * runs as another user and often under AppArmor. So the sockets of our exports and of the memory streams are put there.
 */

import { randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { chmod, readdir } from "node:fs/promises";
import { join } from "node:path";
import { HypervisorError } from "../errors.ts";
import { type OutgoingStream, serveStream } from "../qemu/outgoing-stream.ts";
import type { Virsh } from "./virsh.ts";

const FOLDERS = "/var/lib/libvirt/qemu";

/** `folder`: where temporary sockets for the domain's QEMU are created. `exports`: the socket of our NBD exports. */
export type GuestSockets = { folder: string; exports: string };

export class LibvirtSockets {
  readonly #virsh: Virsh;
  readonly #serveExports: (unixPath: string) => Promise<unknown>;
  readonly #folders: string;
  readonly #known = new Map<string, Promise<GuestSockets>>();

  /** `serveExports` serves our NBD exports on a socket with the given path. `root` is `/` except in tests. */
  constructor(virsh: Virsh, serveExports: (unixPath: string) => Promise<unknown>, root = "/") {
    this.#folders = join(root, FOLDERS);
    this.#virsh = virsh;
    this.#serveExports = serveExports;
  }

  /** Returns the sockets of a running domain. Throws if the domain is off. */
  async of(uuid: string): Promise<GuestSockets> {
    const opening = this.#known.get(uuid);
    const known = await opening?.catch(() => undefined);
    // Another caller has begun to open the sockets meanwhile: use its result.
    if (this.#known.get(uuid) !== opening) return this.of(uuid);
    // Check that the socket still exists: libvirt deletes the folder when the domain ends.
    if (known !== undefined && existsSync(known.exports)) return known;
    const opened = this.#open(uuid);
    this.#known.set(uuid, opened);
    return opened;
  }

  async openStream(uuid: string): Promise<OutgoingStream> {
    const path = join((await this.of(uuid)).folder, `m-${randomBytes(4).toString("hex")}`);
    const stream = await serveStream(path);
    await chmod(path, 0o666);
    return stream;
  }

  async #open(uuid: string): Promise<GuestSockets> {
    const id = await this.#virsh.run("domid", uuid);
    const name = (await readdir(this.#folders)).find((each) => each.startsWith(`domain-${id}-`));
    if (name === undefined) {
      const reason = `libvirt has no folder for the domain ${uuid} in ${FOLDERS}`;
      throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
    }
    const folder = join(this.#folders, name);
    const exports = join(folder, "sojourn");
    await this.#serveExports(exports);
    // Let QEMU's user open the socket. This mode is safe, because other users cannot enter the folder.
    await chmod(exports, 0o666);
    return { folder, exports };
  }
}
