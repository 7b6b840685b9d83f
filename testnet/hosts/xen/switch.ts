/**
 * The network between nested hosts. Every host's QEMU is connected to it, and each frame goes to all other hosts, as on
 * a wire. The format is that of QEMU's stream netdev: a length of four octets, big-endian, then the frame.
 */

import { createServer, type Server, type Socket } from "node:net";
import { Beats } from "../../harness/beats.ts";

const HEAD_BYTES = 4;
/** How many bytes wait for a host that does not read. Above that, frames for it are dropped, as on any network. */
const QUEUE_BYTES_MAX = 8 << 20;

export class Switch {
  /** The guests' beats among the frames that pass. */
  readonly heard = new Beats();
  readonly #server: Server;
  readonly #ports = new Set<Socket>();
  /** Ports that get only broadcasts, and the frames for this address. */
  readonly #stations = new Map<Socket, Buffer>();
  #isCut = false;
  #byPort = new Map<Socket, Beats>();

  private constructor() {
    this.#server = createServer((socket) => this.#join(socket));
  }

  static async listen(path: string): Promise<Switch> {
    const it = new Switch();
    await new Promise<void>((resolve, reject) => {
      it.#server.once("error", reject);
      it.#server.listen(path, resolve);
    });
    return it;
  }

  /** Connects a machine that would answer the frames for others, too. */
  addStation(socket: Socket, mac: string): void {
    this.#stations.set(socket, Buffer.from(mac.replaceAll(":", ""), "hex"));
    this.#join(socket);
  }

  /** Begins to keep the beats of each port apart. A host that boots again gets a new port. */
  listenToPorts(): ReadonlyMap<unknown, Beats> {
    this.#byPort = new Map();
    return this.#byPort;
  }

  /** Drops all frames from now on, like a pulled cable. */
  cut(): void {
    this.#isCut = true;
  }

  mend(): void {
    this.#isCut = false;
  }

  async stop(): Promise<void> {
    for (const port of this.#ports) port.destroy();
    await new Promise<void>((resolve) => this.#server.close(() => resolve()));
  }

  #join(socket: Socket): void {
    this.#ports.add(socket);
    socket.on("error", () => {});
    socket.on("close", () => this.#ports.delete(socket));
    let rest: Buffer = Buffer.alloc(0);
    socket.on("data", (data: Buffer) => {
      rest = rest.length === 0 ? data : Buffer.concat([rest, data]);
      const whole = wholeFrames(rest);
      if (whole === 0) return;
      this.#pass(socket, rest.subarray(0, whole));
      rest = rest.subarray(whole);
    });
  }

  #pass(from: Socket, frames: Buffer): void {
    this.heard.take(frames);
    if (!this.#byPort.has(from)) this.#byPort.set(from, new Beats());
    this.#byPort.get(from)!.take(frames);
    if (this.#isCut) return;
    for (const port of this.#ports) {
      if (port === from || port.writableLength >= QUEUE_BYTES_MAX) continue;
      const mac = this.#stations.get(port);
      for (const part of mac === undefined ? [frames] : framesFor(mac, frames)) port.write(part);
    }
  }
}

function* framesFor(mac: Buffer, frames: Buffer): Generator<Buffer> {
  for (let at = 0; at < frames.length; ) {
    const frame = frames.subarray(at, at + HEAD_BYTES + frames.readUInt32BE(at));
    const to = frame.subarray(HEAD_BYTES, HEAD_BYTES + mac.length);
    if (to.equals(mac) || to.every((octet) => octet === 0xff)) yield frame;
    at += frame.length;
  }
}

/** Returns how many bytes at the beginning of `bytes` belong to complete frames. */
function wholeFrames(bytes: Buffer): number {
  let at = 0;
  while (bytes.length - at >= HEAD_BYTES) {
    const end = at + HEAD_BYTES + bytes.readUInt32BE(at);
    if (end > bytes.length) break;
    at = end;
  }
  return at;
}
