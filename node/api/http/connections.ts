/**
 * Limits the connections of the HTTP server. Anyone who reaches the port can open connections and send nothing, or only
 * half a request. At the limit, an idle connection is closed for each new one, starting with the address that has the
 * most. Event streams and connections whose request is being answered are never closed.
 */

import type { IncomingMessage, Server, ServerResponse } from "node:http";
import type { Socket } from "node:net";
import { sourceOf } from "../../transport/handshake-rooms.ts";

/** Connections per address. Enough for a proxy that carries all event streams and concurrent requests. */
export const ADDRESS_CONNECTIONS_MAX = 128;
export const CONNECTIONS_MAX = 256;

type Connection = {
  socket: Socket;
  source: string;
  request?: IncomingMessage;
  response?: ServerResponse;
};

export function limitConnections(server: Server): void {
  new Connections(server);
}

class Connections {
  /** All open connections, by their addresses and remote port. The one that has been idle longest comes first. */
  readonly #open = new Map<string, Connection>();

  constructor(server: Server) {
    server.on("connection", (socket: Socket) => this.#enter(socket));
    server.prependListener("request", (request, response) => {
      const key = keyOf(request.socket);
      const connection = this.#open.get(key);
      if (connection === undefined) return;
      Object.assign(connection, { request, response });
      response.once("close", () => {
        if (this.#open.get(key) !== connection) return;
        this.#open.delete(key);
        this.#open.set(key, connection);
      });
    });
  }

  #enter(socket: Socket): void {
    const connection: Connection = { socket, source: sourceOf(socket.remoteAddress ?? "") };
    if (!this.#makeRoomFor(connection.source)) {
      socket.destroy();
      return;
    }
    const key = keyOf(socket);
    this.#open.set(key, connection);
    socket.once("close", () => {
      if (this.#open.get(key) === connection) this.#open.delete(key);
    });
  }

  /** Returns whether there is room for a connection from `source`. If necessary, closes another one. */
  #makeRoomFor(source: string): boolean {
    const counts = new Map<string, number>();
    for (const each of this.#open.values()) counts.set(each.source, (counts.get(each.source) ?? 0) + 1);
    const own = counts.get(source) ?? 0;
    if (own < ADDRESS_CONNECTIONS_MAX && this.#open.size < CONNECTIONS_MAX) return true;
    const idle = [...this.#open].filter(([, connection]) => isIdle(connection));
    const most = Math.max(...idle.map(([, each]) => counts.get(each.source) ?? 0));
    const [key, given] =
      idle.find(([, each]) =>
        own >= ADDRESS_CONNECTIONS_MAX ? each.source === source : counts.get(each.source) === most,
      ) ?? [];
    if (key === undefined || given === undefined) return false;
    this.#open.delete(key);
    given.socket.destroy();
    return true;
  }
}

/**
 * Whether the server has nothing to do for the connection: it waits for a request or for the rest of one, or for the
 * client to read its answer.
 */
function isIdle({ request, response }: Connection): boolean {
  return request?.complete !== true || response === undefined || response.writableEnded;
}

/** Returns a key that is the same for a TCP socket and for the TLS socket on top of it. */
function keyOf({ localAddress, remoteAddress, remotePort }: Socket): string {
  return `${localAddress} ${remoteAddress} ${remotePort}`;
}
