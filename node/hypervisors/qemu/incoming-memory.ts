/**
 * Receives the live memory stream of a `qemu` VM. QEMU reads it from a socket and stays stopped. A QEMU process can
 * load only one stream, so a stream that begins again needs a new process.
 */

import { randomBytes } from "node:crypto";
import type { Socket } from "node:net";
import { connectUnix } from "../../system/connect-unix.ts";
import { enlargeWriteBuffer } from "../../system/write-buffer.ts";
import { type DomainFolder, lifeOf } from "../domain-folder.ts";
import { badStream } from "../errors.ts";
import { FramedIncomingMemory, type StreamTaker } from "../framed-memory.ts";
import type { IncomingMemory } from "../hypervisor.ts";
import { passSocket } from "../qmp/passed-socket.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";

/** The name by which QEMU refers to the stream's socket, if this process has passed the socket to it. */
const STREAM_NAME = "sojourn-in";

/** A QEMU that waits for a stream on `socket`. */
export type Receiver = { client: QmpClient; socket: Socket; isAlive(): boolean };

export type IncomingDeps = {
  /** Ends the QEMU that it started before, if any, and starts a new one. */
  launch(): Promise<Receiver>;
  /** Ends the QEMU that `launch` started last. Idempotent. */
  discard(): Promise<void>;
  /** The last lines of QEMU's log. */
  lastWords(): Promise<string>;
};

export async function incomingQemu(deps: IncomingDeps): Promise<IncomingMemory> {
  return new FramedIncomingMemory(new QemuTaker(deps, await deps.launch()));
}

/** Prepares a QEMU that was started with `-incoming defer` for its stream. */
export async function receiveStream(
  folder: DomainFolder,
  { pid, client }: { pid: number; client: QmpClient },
): Promise<Receiver> {
  await client.execute("migrate-set-capabilities", {
    capabilities: [{ capability: "events", state: true }],
  });
  // Let QEMU announce the guest to the network only once: the VM is another host's until the resume, and QEMU keeps
  // this one frame back until then. With no announcement at all, QEMU frees a timer that it uses again at the guest's next
  // reboot, and crashes.
  await client.execute("migrate-set-parameters", { "announce-rounds": 1 });
  const socket = folder.isGuarded() ? await passStream(client) : await connectStream(client, folder);
  enlargeWriteBuffer(socket);
  touchMemory(client);
  return { client, socket, isAlive: lifeOf(pid) };
}

async function connectStream(client: QmpClient, folder: DomainFolder): Promise<Socket> {
  const path = folder.streamPath(randomBytes(4).toString("hex"));
  await client.execute("migrate-incoming", { uri: `unix:${path}` });
  return connectUnix(path);
}

async function passStream(client: QmpClient): Promise<Socket> {
  const socket = await passSocket(client, STREAM_NAME);
  await client.execute("migrate-incoming", { uri: `fd:${STREAM_NAME}` });
  return socket;
}

class QemuTaker implements StreamTaker {
  readonly #deps: IncomingDeps;
  #receiver: Receiver;
  /** Resolves when QEMU has loaded the stream, or has failed to, with its final status. */
  #load: Promise<string>;
  #isBeginningAgain = false;
  #beginning: Promise<Receiver> | undefined;
  readonly #lossListeners: (() => void)[] = [];

  constructor(deps: IncomingDeps, receiver: Receiver) {
    this.#deps = deps;
    this.#receiver = receiver;
    this.#load = loadOf(receiver);
  }

  /** Resolves when the kernel has taken the data; QEMU reads it as fast as it loads. */
  async pass(data: Uint8Array): Promise<void> {
    const { socket } = this.#receiver;
    const error = await new Promise<Error | null | undefined>((resolve) => socket.write(data, resolve));
    if (error) throw badStream(`QEMU rejected the memory stream: ${await this.#deps.lastWords()}`);
  }

  async again(): Promise<void> {
    this.#receiver.socket.destroy();
    this.#isBeginningAgain = true;
    this.#beginning = this.#deps.launch();
    this.#receiver = await this.#beginning;
    this.#isBeginningAgain = false;
    this.#load = loadOf(this.#receiver);
    for (const listener of this.#lossListeners) this.#listen(listener);
  }

  onLoss(listener: () => void): void {
    this.#lossListeners.push(listener);
    this.#listen(listener);
  }

  /**
   * Also checks whether QEMU's process is alive, because the lost connection may be noticed later than the end of the
   * process. The answer must be right: the source is told next that the VM is prepared.
   */
  isLost(): boolean {
    return this.#receiver.client.isClosed || !this.#receiver.isAlive();
  }

  #listen(listener: () => void): void {
    const receiver = this.#receiver;
    receiver.client.onLoss(() => {
      // Ignore the loss of a QEMU that `again` has replaced or is replacing.
      if (this.#receiver === receiver && !this.#isBeginningAgain) listener();
    });
  }

  async finish(): Promise<void> {
    const status = await this.#load;
    if (status === "completed") return;
    throw badStream(`QEMU rejected the memory stream (${status}): ${await this.#deps.lastWords()}`);
  }

  async discard(): Promise<void> {
    // Wait for a QEMU that is still starting, or it would outlive the discard.
    await this.#beginning?.catch(() => undefined);
    this.#receiver.socket.destroy();
    await this.#deps.discard();
  }
}

/**
 * Makes QEMU grow its heap by some MiB in advance. Otherwise it would allocate that memory page by page while it loads
 * the frozen guest's devices. Asks for the list of all commands, QEMU's largest reply without side effects.
 */
function touchMemory(client: QmpClient): void {
  client.execute("query-qmp-schema").catch(() => undefined);
}

async function loadOf({ client }: Receiver): Promise<string> {
  const isLast = ({ status }: Readonly<Record<string, unknown>>): boolean =>
    status === "completed" || status === "failed";
  try {
    const { data } = await client.nextEvent("MIGRATION", { matches: isLast });
    return String(data.status);
  } catch {
    return "QEMU ended";
  }
}
