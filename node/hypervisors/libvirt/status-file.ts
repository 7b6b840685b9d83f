/**
 * Reads the file in which libvirt keeps the state of a running VM. libvirt's own calls about jobs use QEMU's monitor,
 * which is not safe while a backup begins: see qmp/libvirt-backups.ts.
 */

import { existsSync, readFileSync, watch } from "node:fs";
import { basename, dirname } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { quietly } from "../../../protocol/errors.ts";
import type { NodeCounter } from "../qmp/libvirt-backups.ts";
import { statusPathOf } from "./guest-process.ts";

const POLL_MS = 2;
/** The wait is limited, because the backup may itself be waiting for writes that we hold back. */
const BACKUP_WAIT_MS_MAX = 5_000;
/** The wait is limited, because a crashed libvirtd may have left its temporary file behind. */
const SAVE_WAIT_MS_MAX = 200;

export class StatusFile implements NodeCounter {
  readonly #path: string;

  constructor(path: string) {
    this.#path = path;
  }

  /** Returns undefined if the VM has no QEMU that can be seen. `runFolder`: the folder of libvirt's sockets. */
  static of(runFolder: string, uuid: string): StatusFile | undefined {
    const path = statusPathOf(runFolder, uuid);
    return path === undefined ? undefined : new StatusFile(path);
  }

  lastNode(): number {
    return Number(/<nodename index='(\d+)'/.exec(this.#read())?.[1] ?? 0);
  }

  watch(onChange: () => void): () => void {
    const watcher = quietly(() => watch(dirname(this.#path), { persistent: false }));
    watcher?.on("change", (_, name) => name === basename(this.#path) && onChange());
    watcher?.on("error", () => watcher.close());
    return () => watcher?.close();
  }

  /** Waits until every backup that is starting has launched its block jobs, but at most 5 s. */
  async untilNoBackupBegins(): Promise<void> {
    const startMs = performance.now();
    for (let waitedMs = 0; waitedMs < BACKUP_WAIT_MS_MAX; waitedMs = performance.now() - startMs) {
      // libvirt writes a temporary file and renames it. That file may be the first sign of a backup.
      const isSaving = waitedMs < SAVE_WAIT_MS_MAX && existsSync(`${this.#path}.new`);
      if (!isSaving && !this.#isBackupBeginning()) return;
      await pause(POLL_MS);
    }
  }

  #isBackupBeginning(): boolean {
    const status = this.#read();
    return (
      /<job [^>]*async='backup'/.test(status) && !/<blockjob [^>]*type='backup' state='(?!new')/.test(status)
    );
  }

  #read(): string {
    return quietly(() => readFileSync(this.#path, "latin1")) ?? "";
  }
}
