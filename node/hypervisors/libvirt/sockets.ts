/**
 * Finds the folder that libvirt makes for each running VM. The VM's QEMU can open sockets only there, because it runs
 * as another user and often under AppArmor. So the sockets of our exports and of the memory streams are put there.
 * Under SELinux they get the labels of that one guest, as libvirt's own sockets for it do.
 */

import { randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { readdir } from "node:fs/promises";
import { join } from "node:path";
import { setSocketMode } from "../../../storage/files/own-files.ts";
import { type Labels, selinuxMode, withLabels } from "../../system/selinux.ts";
import { HypervisorError } from "../errors.ts";
import { type OutgoingStream, serveStream } from "../qemu/outgoing-stream.ts";
import type { Libvirt } from "./libvirt.ts";
import { elementsAt, parseXml, textAt } from "./xml.ts";

const FOLDERS = "/var/lib/libvirt/qemu";
/** Lets QEMU's user open a socket. This mode is safe, because other users cannot enter the folder. */
const OPEN_TO_QEMU = 0o666;
/** libvirt puts this many characters of a VM's name into its folder's name; bytes, if its locale is not UTF-8. */
const SHORT_NAME_MAX = 20;

/** `folder`: where temporary sockets for the VM's QEMU are created. `exports`: the socket of our NBD exports. */
export type GuestSockets = { folder: string; exports: string; labelled: Labelled };
/** Calls `listen`, and labels the socket for one guest. `listen` must create the socket before its first `await`. */
type Labelled = <T>(listen: () => T) => T;
/** Serves our NBD exports on a socket with the given path, which it creates inside `labelled`. */
export type ServeExports = (unixPath: string, labelled: Labelled) => Promise<unknown>;

export class LibvirtSockets {
  readonly #libvirt: Libvirt;
  readonly #serveExports: ServeExports;
  readonly #root: string;
  readonly #folders: string;
  readonly #known = new Map<string, Promise<GuestSockets>>();

  /** `root` is `/` except in tests. */
  constructor(libvirt: Libvirt, serveExports: ServeExports, root = "/") {
    this.#root = root;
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
    const { folder, labelled } = await this.of(uuid);
    const path = join(folder, `m-${randomBytes(4).toString("hex")}`);
    const stream = await labelled(() => serveStream(path));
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
    const labels = selinuxMode(this.#root) === "off" ? {} : labelsIn(await this.#libvirt.xml(uuid));
    const labelled: Labelled = (listen) => withLabels(labels, listen, this.#root);
    await this.#serveExports(exports, labelled);
    setSocketMode(exports, OPEN_TO_QEMU);
    return { folder, exports, labelled };
  }
}

/** Returns the labels of a running VM's QEMU and of its files. It has none if libvirt does not confine it. */
function labelsIn(xml: string): Labels {
  const own = elementsAt(parseXml(xml), "seclabel").find(({ attributes }) => attributes.model === "selinux");
  return own === undefined ? {} : { socket: textAt(own, "label"), file: textAt(own, "imagelabel") };
}

function shortNamesOf(name: string): string[] {
  return [[...name].slice(0, SHORT_NAME_MAX).join(""), Buffer.from(name).toString("utf8", 0, SHORT_NAME_MAX)];
}
