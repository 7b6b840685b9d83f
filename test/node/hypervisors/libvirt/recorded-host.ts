/**
 * A host whose `virsh` gives the answers that a real one gave for a domain that `virt-install` had made (testnet/libvirt). Each
 * answer is a file in recorded/, called as its command. Left out are the lists of CPU models.
 */

import { chmodSync, cpSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { FirmwareStates } from "../../../../node/hypervisors/libvirt/firmware-state.ts";
import { Virsh } from "../../../../node/hypervisors/libvirt/virsh.ts";
import { standInVirsh } from "./stand-in-virsh.ts";

export const VERSIONS = ["9.0", "11.3"] as const;

export class RecordedHost {
  /** The folder with the host's files. */
  readonly root: string;
  readonly virsh: Virsh;
  readonly states: FirmwareStates;
  readonly imageFolder: string;
  readonly #answers: string;

  /** `imageFolder` takes the place of the recorded one. */
  constructor(root: string, version: string, imageFolder: string) {
    this.root = root;
    this.imageFolder = imageFolder;
    this.#answers = join(root, "answers");
    cpSync(join(import.meta.dirname, "recorded", version), this.#answers, { recursive: true });
    for (const name of readdirSync(this.#answers))
      this.change(name, (text) => text.replaceAll("/var/lib/libvirt/images", imageFolder));
    const program = `#!/bin/sh
cd '${this.#answers}'; shift 3; echo "$*" >>asked
[ $# = 0 ] && [ -e qemu/virsh ] && exec qemu/virsh
case $1 in dumpxml) name=$1$3 ;; define | hypervisor-cpu-compare) name=$1; cp "$2" "$1.given" ;; *) name=$1 ;; esac
if [ -e "$name.fails" ]; then cat "$name.fails" >&2; exit 1; fi
[ ! -e "$name" ] || cat "$name"
`;
    chmodSync(this.put("virsh", program), 0o755);
    this.virsh = new Virsh(join(root, "virsh"));
    this.states = new FirmwareStates(join(root, "data"), root);
  }

  answer(name: string): string {
    return readFileSync(join(this.#answers, name), "utf8");
  }

  change(name: string, how: (text: string) => string): void {
    writeFileSync(join(this.#answers, name), how(this.answer(name)));
  }

  /** Gives the domain a QEMU 10.0 that has these answers to its commands. */
  giveQemu(uuid: string, answers: Readonly<Record<string, object>> = {}): void {
    const folder = join(this.#answers, "qemu");
    mkdirSync(folder, { recursive: true });
    const version = { return: { qemu: { major: 10, minor: 0, micro: 2 }, package: "" } };
    standInVirsh(folder, { "query-version": version, ...answers }, uuid);
  }

  /** Lets a command fail from now on. */
  fail(name: string, text: string): void {
    writeFileSync(join(this.#answers, `${name}.fails`), text);
  }

  /** Writes a file of the host, and returns its path on this machine. */
  put(path: string, bytes: string | Uint8Array): string {
    const file = join(this.root, path);
    mkdirSync(dirname(file), { recursive: true });
    writeFileSync(file, bytes);
    return file;
  }

  read(path: string): string {
    return readFileSync(join(this.root, path), "utf8");
  }

  remove(path: string): void {
    rmSync(join(this.root, path), { recursive: true });
  }
}

/** The image of a CD. */
export function cd(label: string): Buffer {
  const image = Buffer.alloc(64 << 10);
  image.write(`\x01CD001${label}`, 0x8000);
  return image;
}
