/** Files that are not the VM's, and that no step may change: other data at its former paths, and other VMs' disks. */

import { hash } from "node:crypto";
import { existsSync, readFileSync, statSync } from "node:fs";
import { Fault } from "./fault.ts";

type Bystander = { host: string; inode: number; sha256: string };

export class Bystanders {
  readonly #files = new Map<string, Bystander>();

  get size(): number {
    return this.#files.size;
  }

  /** Notes the file as it is now. */
  add(host: string, path: string): void {
    this.#files.set(path, { host, inode: statSync(path).ino, sha256: sha256Of(path) });
  }

  /** Call this when the host's disk is gone. */
  forget(host: string): void {
    for (const [path, file] of this.#files) if (file.host === host) this.#files.delete(path);
  }

  /** Throws unless each file has its inode and its bytes. */
  check(): void {
    for (const [path, { inode, sha256 }] of this.#files) {
      const harmed = (how: string): Fault =>
        new Fault("bystander-harmed", `${path} is not the VM's, and ${how}`);
      if (!existsSync(path)) throw harmed("is gone");
      if (statSync(path).ino !== inode) throw harmed("was replaced");
      if (sha256Of(path) !== sha256) throw harmed("was written to");
    }
  }
}

function sha256Of(path: string): string {
  return hash("sha256", readFileSync(path));
}
