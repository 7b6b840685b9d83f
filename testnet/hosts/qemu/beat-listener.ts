/**
 * The other end of the guest's network. On every host, QEMU connects the guest's network card to a socket here, and
 * sends each frame with its length before it. The guest regularly sends special frames ("beats"). They show when the
 * guest was last heard on one host and first on another, as clients on the network would see a migration.
 */

import { createServer, type Server, type Socket } from "node:net";
import { Beats } from "../../harness/beats.ts";

export class BeatListener {
  readonly heard = new Beats();
  readonly #server: Server;
  readonly #sockets = new Set<Socket>();

  private constructor() {
    this.#server = createServer((socket) => this.#accept(socket));
  }

  static async listen(path: string): Promise<BeatListener> {
    const listener = new BeatListener();
    await new Promise<void>((resolve, reject) => {
      listener.#server.once("error", reject);
      listener.#server.listen(path, resolve);
    });
    return listener;
  }

  async stop(): Promise<void> {
    for (const socket of this.#sockets) socket.destroy();
    await new Promise<void>((resolve) => this.#server.close(() => resolve()));
  }

  #accept(socket: Socket): void {
    this.#sockets.add(socket);
    socket.on("error", () => {});
    socket.once("close", () => this.#sockets.delete(socket));
    let rest: Buffer = Buffer.alloc(0);
    socket.on("data", (chunk: Buffer) => {
      rest = this.heard.take(Buffer.concat([rest, chunk]));
    });
  }
}
