/** Finds a VM's guest and ends it, without the daemon and without waiting for a disk. */

import { execFile } from "node:child_process";
import { closeSync } from "node:fs";
import { readdir, readFile } from "node:fs/promises";
import { join } from "node:path";
import { startTimeOf } from "../system/process-start.ts";
import { syscall, xen } from "./calls.ts";
import type { GuestPlace } from "./orders.ts";

export type Guest = {
  /** Searches for the VM's current guest, and remembers it for `exists` and `end`. Never rejects. */
  find(): Promise<void>;
  exists(): boolean;
  /** Ends the guest that `find` found, and returns true if it did. With `isStill`, a suspended guest is spared. */
  end(isStill: boolean): boolean;
};

export function guestAt(place: GuestPlace): Guest {
  return place.kind === "xen" ? new XenGuest(place) : new ProcessGuest(place);
}

/** A process. Its start time distinguishes it from a later process with the same pid. */
type Process = { pid: number; startTime: string };

const [PIDFD_SEND_SIGNAL, PIDFD_OPEN, SIGKILL] = [424, 434, 9];

class ProcessGuest implements Guest {
  readonly #place: Exclude<GuestPlace, { kind: "xen" }>;
  #process: Process | undefined;
  #finding: Promise<void> | undefined;

  constructor(place: Exclude<GuestPlace, { kind: "xen" }>) {
    this.#place = place;
  }

  async find(): Promise<void> {
    // Signal 0 only tests that the process exists. Sending it also loads the code that a later kill needs.
    if (this.#signal(0)) return;
    const read = async (): Promise<void> => {
      this.#process = await processAt(this.#place).catch(() => undefined);
      this.#finding = undefined;
    };
    this.#finding ??= read();
    await this.#finding;
  }

  exists(): boolean {
    return this.#process !== undefined && startTimeOf(this.#process.pid) === this.#process.startTime;
  }

  end(isStill: boolean): boolean {
    return !isStill && this.#signal(SIGKILL);
  }

  #signal(signal: number): boolean {
    if (this.#process === undefined) return false;
    // Open a pidfd before checking the start time: a pidfd refers to the same process even if its pid is reused.
    const fd = Number(syscall(PIDFD_OPEN, this.#process.pid, 0, 0, 0));
    try {
      if (!this.exists()) return false;
      // Kernels before 5.3 have no pidfd.
      if (fd < 0) return process.kill(this.#process.pid, signal);
      return Number(syscall(PIDFD_SEND_SIGNAL, fd, signal, 0, 0)) === 0;
    } catch {
      return false;
    } finally {
      if (fd >= 0) closeSync(fd);
    }
  }
}

async function processAt(place: Exclude<GuestPlace, { kind: "xen" }>): Promise<Process | undefined> {
  if (place.kind === "process") return JSON.parse(await readFile(place.file, "utf8")) as Process;
  for (const name of await readdir(place.folder)) {
    if (!name.endsWith(".pid")) continue;
    const pid = Number(await textOf(join(place.folder, name)));
    const startTime = startTimeOf(pid);
    const isIt = (await textOf(`/proc/${pid}/cmdline`)).includes(`\0-uuid\0${place.uuid}\0`);
    if (isIt && startTime !== undefined) return { pid, startTime };
  }
  return undefined;
}

function textOf(path: string): Promise<string> {
  // No error may end the fencing process. Its next answer says that it has found no guest.
  return readFile(path, "latin1").catch(() => "");
}

/** Byte offsets and flags in Xen's `xen_domctl_getdomaininfo`. */
const [DOMID_AT, FLAGS_AT, UUID_AT] = [0, 4, 76];
const [DYING, SHUT_DOWN, PAUSED] = [1, 4, 8];
const facts = Buffer.alloc(1024);

class XenGuest implements Guest {
  readonly #uuid: string;
  readonly #uuidFile: string | undefined;
  #keptUuid = "";
  #reading: Promise<void> | undefined;
  readonly #xl: string;
  readonly #destroying = new Set<number>();
  #domains: { domid: number; flags: number }[] = [];

  constructor({ uuid, uuidFile, xl }: Extract<GuestPlace, { kind: "xen" }>) {
    this.#uuidFile = uuidFile;
    this.#uuid = uuid.replaceAll("-", "");
    this.#xl = xl;
  }

  find(): Promise<void> {
    // Ask Xen at once, and again after the file is read: a hanging disk must not delay the guest's end.
    this.#look();
    this.#reading ??= this.#readUuid().finally(() => {
      this.#reading = undefined;
    });
    return this.#reading;
  }

  async #readUuid(): Promise<void> {
    if (this.#uuidFile === undefined || this.exists()) return;
    this.#keptUuid = (await textOf(this.#uuidFile)).replaceAll("-", "");
    this.#look();
  }

  #look(): void {
    this.#domains = [];
    try {
      for (let from = 1; xen().next(from, facts) === 1; from = facts.readUInt16LE(DOMID_AT) + 1) {
        const [domid, flags] = [facts.readUInt16LE(DOMID_AT), facts.readUInt32LE(FLAGS_AT)];
        const isIt = [this.#uuid, this.#keptUuid].includes(facts.toString("hex", UUID_AT, UUID_AT + 16));
        if (isIt && (flags & DYING) === 0) this.#domains.push({ domid, flags });
      }
    } catch {
      // Ignore the error: the next answer tells the data process that no guest was found.
    }
  }

  exists(): boolean {
    return this.#domains.length > 0;
  }

  /**
   * Destroys the Xen domains. With `isStill`, spares those that Xen reports as paused or shut down, but not one
   * unpaused by hand.
   */
  end(isStill: boolean): boolean {
    const doomed = this.#domains.filter(({ flags }) => !isStill || (flags & (PAUSED | SHUT_DOWN)) === 0);
    for (const { domid, flags } of doomed) {
      // Pause the Xen domain first: that takes effect at once, while `xl destroy` may take long to start.
      if ((flags & PAUSED) === 0) xen().pause(domid);
      if (this.#destroying.has(domid)) continue;
      this.#destroying.add(domid);
      execFile(this.#xl, ["destroy", String(domid)], () => this.#destroying.delete(domid));
    }
    return doomed.length > 0;
  }
}
