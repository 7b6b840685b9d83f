/**
 * Receives the live memory stream of a domain of libvirt. libvirt can restore a domain from a file. Here the file is a pipe,
 * and we write the same contents to it: a header, the machine's XML, and QEMU's stream.
 */

import { execFile } from "node:child_process";
import { constants, openSync } from "node:fs";
import { rm } from "node:fs/promises";
import { Socket } from "node:net";
import { createInterface } from "node:readline";
import { setTimeout as pause } from "node:timers/promises";
import { promisify } from "node:util";
import { messageOf } from "../../../protocol/errors.ts";
import { badStream } from "../errors.ts";
import type { StreamTaker } from "../framed-memory.ts";
import type { FrozenGuests } from "./frozen-guests.ts";
import type { Virsh } from "./virsh.ts";

/** Longest wait for the MIGRATION event after QEMU has started. `virsh` may have begun to listen too late to see it. */
const EVENT_PATIENCE_MS = 2_000;
const MAGIC = "LibvirtQemudSave";
const HEAD_BYTES = 92;
const FORMAT_VERSION = 2;
const WAS_RUNNING = 1;
/** From libvirt 11.2 on, a restore opens the file twice, and reads the header and the XML each time. */
const TWICE_SINCE = 11_002;

export type ReceivingParts = {
  virsh: Virsh;
  uuid: string;
  name: string;
  /** The XML of the running domain, with the paths of its disks on this host. */
  xml: string;
  /** Where the pipe is created. */
  pipePath: string;
  /** Called whenever a `virsh restore` of the domain has begun. `restored` settles when that command ends. */
  began(restored: Promise<unknown>): void;
  /** Resolves when libvirt has started the domain's QEMU, or `restored` has settled. */
  started(restored: Promise<unknown>): Promise<void>;
  /** Watches the restored guest until it may run. */
  frozen: Pick<FrozenGuests, "watch" | "release">;
  /** Called when the arrival is given up. */
  discarded(): Promise<void>;
};

type Attempt = { pipe: Socket; restored: Promise<unknown>; failure: Promise<Error> };

export class LibvirtTaker implements StreamTaker {
  readonly #parts: ReceivingParts;
  #attempt: Attempt;
  readonly #lossListeners: (() => void)[] = [];
  #isLost = false;

  private constructor(parts: ReceivingParts, attempt: Attempt) {
    this.#parts = parts;
    this.#attempt = attempt;
  }

  /**
   * Starts the restore, and resolves when the domain's QEMU reads the stream. libvirt takes seconds to start QEMU. If the
   * source began to send earlier, its guest could be frozen during that time.
   */
  static async begin(parts: ReceivingParts): Promise<LibvirtTaker> {
    const events = parts.virsh.open("qemu-monitor-event", "--event", "MIGRATION", "--loop");
    const reads = new Promise<void>((resolve) => {
      const lines = createInterface({ input: events.output });
      lines.on("line", (line) => {
        if (line.startsWith("event MIGRATION") && line.includes(`domain '${parts.name}'`)) resolve();
      });
    });
    try {
      const attempt = await begin(parts);
      const started = parts.started(attempt.restored).then(() => pause(EVENT_PATIENCE_MS));
      await Promise.race([reads, started, attempt.failure]);
      return new LibvirtTaker(parts, attempt);
    } finally {
      events.end();
    }
  }

  async pass(data: Uint8Array): Promise<void> {
    const { pipe, failure } = this.#attempt;
    const taken = new Promise<Error | undefined>((resolve) => {
      pipe.write(data, (error) => resolve(error ?? undefined));
    });
    const error = await Promise.race([taken, failure]);
    if (error !== undefined) throw badStream(`libvirt does not take it: ${messageOf(error)}`);
  }

  async again(): Promise<void> {
    await this.#end();
    this.#isLost = false;
    this.#attempt = await begin(this.#parts);
    // Do not wait for the new QEMU to start: the guest may be frozen at its source.
    void this.#parts.started(this.#attempt.restored);
  }

  async finish(): Promise<void> {
    const { restored, pipe } = this.#attempt;
    try {
      await restored;
    } catch (error) {
      throw badStream(`libvirt does not take it: ${messageOf(error)}`);
    } finally {
      pipe.destroy();
    }
    void this.#parts.frozen.watch(this.#parts.uuid, () => {
      this.#isLost = true;
      for (const listener of this.#lossListeners) listener();
    });
  }

  onLoss(listener: () => void): void {
    this.#lossListeners.push(listener);
  }

  isLost(): boolean {
    return this.#isLost;
  }

  async discard(): Promise<void> {
    await this.#end();
    await this.#parts.discarded();
  }

  async #end(): Promise<void> {
    const { virsh, uuid, pipePath, frozen } = this.#parts;
    frozen.release(uuid);
    // Close the pipe, so that libvirt reads the end of the file and stops waiting.
    this.#attempt.pipe.destroy();
    await virsh.run("destroy", uuid).catch(() => undefined);
    await this.#attempt.restored.catch(() => undefined);
    await rm(pipePath, { force: true });
  }
}

async function begin({ virsh, xml, pipePath, began }: ReceivingParts): Promise<Attempt> {
  await rm(pipePath, { force: true });
  await promisify(execFile)("mkfifo", ["-m", "600", pipePath]);
  const version = /library: libvirt (\d+)\.(\d+)/.exec(await virsh.run("version").catch(() => ""));
  const isReadTwice = Number(version?.[1]) * 1000 + Number(version?.[2]) >= TWICE_SINCE;
  // Open the pipe read-write. Write-only would wait for libvirt, and libvirt's second open would read an end of file.
  const fd = openSync(pipePath, constants.O_RDWR | constants.O_NONBLOCK);
  const pipe = new Socket({ fd, readable: false, writable: true });
  // Ignore the error: each write reports it.
  pipe.on("error", () => undefined);
  const restored = virsh.run("restore", pipePath, "--paused");
  const failure = restored.then(
    () => new Promise<Error>(() => undefined),
    (error: Error) => error,
  );
  began(restored);
  const head = headOf(xml);
  pipe.write(isReadTwice ? Buffer.concat([head, head]) : head);
  return { pipe, restored, failure };
}

function headOf(xml: string): Buffer {
  const text = Buffer.from(`${xml}\0`);
  const head = Buffer.alloc(HEAD_BYTES);
  head.write(MAGIC, 0, "latin1");
  head.writeUInt32LE(FORMAT_VERSION, 16);
  head.writeUInt32LE(text.length, 20);
  head.writeUInt32LE(WAS_RUNNING, 24);
  return Buffer.concat([head, text]);
}
