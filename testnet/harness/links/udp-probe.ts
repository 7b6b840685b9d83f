/** A UDP socket in a network namespace that notes what it receives, and answers each text that begins with "ping". */

import { createSocket, type Socket } from "node:dgram";
import { once } from "node:events";
import { until } from "../waiting.ts";
import { inside } from "./inside.ts";

const PORT = 7;
const BUFFER_BYTES = 4 << 20;

export class UdpProbe {
  /** Every text that has arrived, in order. */
  readonly received: { text: string; atMs: number }[] = [];
  readonly #socket: Socket;
  #pings = 0;

  private constructor(socket: Socket) {
    this.#socket = socket;
    socket.on("message", (data, { address, port }) => {
      const text = data.toString();
      this.received.push({ text, atMs: performance.now() });
      if (text.startsWith("ping")) socket.send(text.replace("ping", "pong"), port, address, () => undefined);
    });
  }

  static open(namespace: string, type: "udp4" | "udp6" = "udp4"): Promise<UdpProbe> {
    return inside(namespace, async () => {
      const socket = createSocket({ type, ipv6Only: type === "udp6", recvBufferSize: BUFFER_BYTES });
      await once(socket.bind(PORT), "listening");
      socket.setBroadcast(true);
      socket.unref();
      return new UdpProbe(socket);
    });
  }

  send(text: string, address: string): void {
    this.#socket.send(text, PORT, address, () => undefined);
  }

  /** How many texts that begin with `prefix` have arrived. */
  count(prefix: string): number {
    return this.received.filter(({ text }) => text.startsWith(prefix)).length;
  }

  /** Sends pings until one is answered. */
  async reach(address: string): Promise<void> {
    const name = `${++this.#pings}.`;
    await until(`an answer from ${address}`, () => {
      if (this.count(`pong ${name}`) > 0) return true;
      this.send(`ping ${name}`, address);
      return undefined;
    });
  }

  close(): void {
    this.#socket.close();
  }
}
