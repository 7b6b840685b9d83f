/**
 * Receives the live memory stream of a libvirt VM. libvirt can restore a VM from a file, and here the file is a pipe:
 * see restore-pipe.ts. Where that does not work, migration-tunnel.ts takes its place.
 */

import type { Writable } from "node:stream";
import { setTimeout as pause } from "node:timers/promises";
import { messageOf } from "../../../protocol/errors.ts";
import { isAlive, type ProcessFile } from "../domain-folder.ts";
import { badStream } from "../errors.ts";
import type { StreamTaker } from "../framed-memory.ts";
import { listenToDomain } from "./domain-events.ts";
import type { FrozenGuests } from "./frozen-guests.ts";
import { qemuProcessOf } from "./guest-process.ts";
import type { Libvirt } from "./libvirt.ts";
import { needsTunnel, openTunnel } from "./migration-tunnel.ts";
import { createPipe, removePipe, servePipe } from "./restore-pipe.ts";
import { withSecondMonitor } from "./second-monitor.ts";

/** How long a restore may continue after its stream has ended. Then it is destroyed. */
const RESTORE_END_MS = 20_000;

export type ReceivingDeps = {
  libvirt: Libvirt;
  uuid: string;
  /** The XML of the running VM, with the paths of its disks on this host. */
  xml: string;
  /** Where the pipe is created. */
  pipePath: string;
  /** Called whenever a restore of the VM has begun. `restored` settles when that call ends. */
  began(restored: Promise<unknown>): void;
  /** Called when the restore's QEMU waits for the memory, which it gets only afterwards. Never rejects. */
  prepare(qemu: ProcessFile | undefined): Promise<void>;
  /** Watches the restored guest until it may run. */
  frozen: Pick<FrozenGuests, "watch" | "release">;
  /** Called when the arrival is given up. */
  discarded(): Promise<void>;
};

type Attempt = {
  /** Resolves when QEMU reads the pipe, and is prepared. Rejects if it never will. */
  pipe: Promise<Writable>;
  restored: Promise<unknown>;
  /** Resolves only if the restore fails. */
  failure: Promise<Error>;
  /** True once a part of the stream was given to the pipe. */
  hasData: boolean;
  /** The QEMU that reads the pipe; undefined until it does, or if this process cannot see it. */
  qemu?: ProcessFile | undefined;
};

export class LibvirtTaker implements StreamTaker {
  readonly #deps: ReceivingDeps;
  #attempt: Attempt;
  readonly #lossListeners: (() => void)[] = [];
  #isLost = false;

  private constructor(deps: ReceivingDeps, attempt: Attempt) {
    this.#deps = deps;
    this.#attempt = attempt;
  }

  /**
   * Starts the restore, and resolves when the VM's QEMU reads the stream. libvirt takes seconds to start QEMU. If the
   * source began to send earlier, its guest could be frozen during that time.
   */
  static async begin(deps: ReceivingDeps): Promise<LibvirtTaker> {
    const attempt = await begin(deps);
    // Ignore the error: `pass` reports it.
    await attempt.pipe.catch(() => undefined);
    return new LibvirtTaker(deps, attempt);
  }

  async pass(data: Uint8Array): Promise<void> {
    const { pipe, failure } = this.#attempt;
    this.#attempt.hasData ||= data.length > 0;
    const taken = new Promise<Error | undefined>((resolve) => {
      pipe.then((opened) => opened.write(data, (error) => resolve(error ?? undefined)), resolve);
    });
    const error = await Promise.race([taken, failure]);
    if (error !== undefined) throw badStream(`libvirt did not restore the guest: ${messageOf(error)}`);
  }

  async again(): Promise<void> {
    await this.#end();
    this.#isLost = false;
    // Do not wait for the new QEMU to start: the guest may be frozen at its source.
    this.#attempt = await begin(this.#deps);
  }

  async finish(): Promise<void> {
    const attempt = this.#attempt;
    try {
      await attempt.restored;
    } catch (error) {
      throw badStream(`libvirt did not restore the guest: ${messageOf(error)}`);
    } finally {
      close(attempt);
    }
    const lost = (): void => {
      this.#isLost = true;
      for (const listener of this.#lossListeners) listener();
    };
    void this.#deps.frozen.watch(this.#deps.uuid, { lost });
  }

  onLoss(listener: () => void): void {
    this.#lossListeners.push(listener);
  }

  /** Also checks QEMU's process, because libvirt reports its end later. */
  isLost(): boolean {
    return this.#isLost || this.isQemuAlive() === false;
  }

  /** Returns undefined if QEMU's process is not known. */
  isQemuAlive(): boolean | undefined {
    const { qemu } = this.#attempt;
    return qemu && isAlive(qemu);
  }

  async discard(): Promise<void> {
    await this.#end();
    await this.#deps.discarded();
  }

  async #end(): Promise<void> {
    const { libvirt, uuid, pipePath, frozen } = this.#deps;
    frozen.release(uuid);
    // Close the pipe, so that libvirt reads the end of the file and stops waiting.
    close(this.#attempt);
    const ended = this.#attempt.restored.catch(() => undefined);
    // Let the restore end first: libvirt 9.0 can crash if a domain is destroyed while its restore fails.
    await Promise.race([ended, pause(RESTORE_END_MS, undefined, { ref: false })]);
    await libvirt.destroy(uuid).catch(() => undefined);
    await ended;
    await removePipe(pipePath);
  }
}

async function begin(deps: ReceivingDeps): Promise<Attempt> {
  const { libvirt, uuid, began, prepare } = deps;
  const xml = withSecondMonitor(deps.xml);
  const isTunnelled = needsTunnel(xml, await libvirt.version());
  const { pipe, restored } = await (isTunnelled
    ? openTunnel(libvirt, uuid, xml)
    : beginRestore({ ...deps, xml }));
  const failure = restored.then(
    () => new Promise<Error>(() => undefined),
    (error: Error) => error,
  );
  began(restored);
  const prepared = pipe.then(async (opened) => {
    attempt.qemu = qemuProcessOf(libvirt.socketFolder, uuid);
    await prepare(attempt.qemu);
    return opened;
  });
  // Ignore the error: `pass` reports it.
  prepared.catch(() => undefined);
  const attempt: Attempt = { pipe: prepared, restored, failure, hasData: false };
  return attempt;
}

async function beginRestore({
  libvirt,
  uuid,
  xml,
  pipePath,
}: ReceivingDeps): Promise<Pick<Attempt, "pipe" | "restored">> {
  await createPipe(pipePath);
  const events = await libvirt.connect();
  const reading = Promise.withResolvers<void>();
  try {
    await listenToDomain(events, uuid, {
      onEvent: ({ event, data }) => {
        if (event === "MIGRATION" && (data.status === "setup" || data.status === "active")) reading.resolve();
      },
    });
  } catch (error) {
    events.close();
    throw error;
  }
  const restored = libvirt.restorePaused(pipePath);
  const opened = Promise.race([reading.promise, restored]).finally(() => events.close());
  return { pipe: servePipe(pipePath, xml, opened), restored };
}

function close({ pipe, hasData }: Attempt): void {
  pipe.then(
    (opened) => {
      // QEMU notices the end of the pipe only after a read, so send one invalid byte, which makes it exit.
      if (hasData) opened.destroy();
      else opened.write(Buffer.alloc(1), () => opened.destroy());
    },
    () => undefined,
  );
}
