/** Learns by netlink whether the host's network has changed. That is far cheaper than looking, or than running `nft`. */

import { RawSocket } from "../../../system/raw-socket.ts";

const [NETLINK_ROUTE, NETLINK_NETFILTER] = [0, 12];
/** RTMGRP_LINK, RTMGRP_IPV4_IFADDR and RTMGRP_IPV4_ROUTE. */
const GROUPS = 0x01 | 0x10 | 0x40;
const READ_MESSAGES_MAX = 1024;
const NLM_F_REQUEST = 1;
const [NFT_MSG_NEWGEN, NFT_MSG_GETGEN] = [0x0a0f, 0x0a10];
/** The headers of netlink and of netfilter. The last two bytes of an answer's are the generation's low ones. */
const HEAD_BYTES = 20;
export const GENERATIONS = 2 ** 16;

export class InterfaceNews {
  readonly #socket = RawSocket.forNetlink(NETLINK_ROUTE, GROUPS);
  readonly #message = Buffer.alloc(1);

  /** Whether an interface, an address or a route may have changed since the last call. */
  take(): boolean {
    if (this.#socket === undefined) return true;
    let count = 0;
    while (count < READ_MESSAGES_MAX && this.#socket.receive(this.#message) > 0) count += 1;
    return count > 0;
  }

  close(): void {
    this.#socket?.close();
  }
}

/** Returns a number that each change of nftables raises by one, modulo `GENERATIONS`; undefined if it is unknown. */
export function firewallGeneration(): number | undefined {
  const socket = RawSocket.forNetlink(NETLINK_NETFILTER, 0);
  if (socket === undefined) return undefined;
  const message = Buffer.alloc(HEAD_BYTES);
  message.writeUInt32LE(HEAD_BYTES, 0);
  message.writeUInt16LE(NFT_MSG_GETGEN, 4);
  message.writeUInt16LE(NLM_F_REQUEST, 6);
  socket.send(message);
  // The kernel has answered by the time that `send` returns.
  socket.receive(message);
  socket.close();
  return message.readUInt16LE(4) === NFT_MSG_NEWGEN ? message.readUInt16BE(HEAD_BYTES - 2) : undefined;
}
