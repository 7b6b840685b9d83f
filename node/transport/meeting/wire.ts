/**
 * The bytes of a meeting (CLUSTER.md §17.4). Two hosts that cannot dial each other both dial a relay, and end up with
 * one TCP socket to each other.
 *
 *   host ── hello: u8 MEETING · ticket[16] · its IPv6 endpoint ──▶ relay
 *   host ◀── introduction: u16 wait_ms · u16 beyond_ms · the other's two endpoints ── when both are there
 *            both hosts punch holes
 *   host ── u8: bit n is set if endpoint n has connected ──▶
 *   host ◀── u8 verdict
 *
 * An endpoint is a u16 port and an IP address as text in 46 bytes; with port 0 there is none. The socket is unencrypted
 * and proves nothing: the usual handshake runs over it, from end to end.
 */

import type { Socket } from "node:net";

/** The first byte of a rendezvous connection. libp2p's begin with 0x13, so both can share a port. */
export const MEETING = 0x4d;
export const TICKET_SIZE = 16;
const ENDPOINT_SIZE = 48;
export const HELLO_SIZE = 1 + TICKET_SIZE + ENDPOINT_SIZE;
export const INTRODUCTION_SIZE = 4 + 2 * ENDPOINT_SIZE;

/** The relay's verdicts. `punched` + n: use endpoint n. `ended`: hole punching failed, and nothing is relayed. */
export const VERDICT = { relayed: 0, punched: 1, ended: 0xff } as const;

export type Endpoint = { host: string; port: number };

export type Hello = { ticket: string; ipv6: Endpoint | undefined };

export type Introduction = {
  /** The host that is nearer to the relay waits this long, so that the two SYNs cross on the way. */
  waitMs: number;
  /** The round trip between the relay and the other host. */
  beyondMs: number;
  /** The peer's endpoints: the one that the relay observes, and the IPv6 one that the peer reported. */
  endpoints: readonly [Endpoint | undefined, Endpoint | undefined];
};

export function encodeHello({ ticket, ipv6 }: Hello): Buffer {
  return Buffer.concat([Uint8Array.of(MEETING), Buffer.from(ticket, "hex"), encodeEndpoint(ipv6)]);
}

export function decodeHello(bytes: Buffer): Hello {
  return { ticket: bytes.toString("hex", 1, 1 + TICKET_SIZE), ipv6: decodeEndpoint(bytes, 1 + TICKET_SIZE) };
}

export function encodeIntroduction({ waitMs, beyondMs, endpoints }: Introduction): Buffer {
  const head = Buffer.alloc(4);
  head.writeUInt16BE(Math.min(0xffff, Math.round(waitMs)), 0);
  head.writeUInt16BE(Math.min(0xffff, Math.round(beyondMs)), 2);
  return Buffer.concat([head, ...endpoints.map(encodeEndpoint)]);
}

export function decodeIntroduction(bytes: Buffer): Introduction {
  return {
    waitMs: bytes.readUInt16BE(0),
    beyondMs: bytes.readUInt16BE(2),
    endpoints: [decodeEndpoint(bytes, 4), decodeEndpoint(bytes, 4 + ENDPOINT_SIZE)],
  };
}

function encodeEndpoint(endpoint: Endpoint | undefined): Buffer {
  const bytes = Buffer.alloc(ENDPOINT_SIZE);
  bytes.writeUInt16BE(endpoint?.port ?? 0);
  bytes.write(endpoint?.host ?? "", 2, "latin1");
  return bytes;
}

function decodeEndpoint(bytes: Buffer, offset: number): Endpoint | undefined {
  const port = bytes.readUInt16BE(offset);
  const [host = ""] = bytes.toString("latin1", offset + 2, offset + ENDPOINT_SIZE).split("\0");
  return port === 0 ? undefined : { host, port };
}

/** Reads exactly `size` bytes, and leaves the rest in the socket. Rejects if the socket ends first. */
export async function readExactly(socket: Socket, size: number, signal: AbortSignal): Promise<Buffer> {
  for (;;) {
    signal.throwIfAborted();
    const bytes = socket.read(size) as Buffer | null;
    if (bytes?.length === size) return bytes;
    if (bytes !== null || socket.destroyed || socket.readableEnded)
      throw new Error("the connection was closed while it was being set up through a relay");
    await new Promise<void>((resolve) => {
      const wake = (): void => {
        socket.off("readable", wake).off("end", wake).off("close", wake);
        signal.removeEventListener("abort", wake);
        resolve();
      };
      socket.on("readable", wake).on("end", wake).on("close", wake);
      signal.addEventListener("abort", wake);
    });
  }
}
