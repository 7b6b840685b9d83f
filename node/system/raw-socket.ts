/** Sockets that Node lacks: for Ethernet frames, for netlink, and for an interface's offloads. They never block. */

import { close, closeSync } from "node:fs";
import { descriptorCalls } from "./descriptors.ts";
import { systemCalls } from "./libc.ts";

const AF_INET = 2;
const AF_NETLINK = 16;
const AF_PACKET = 17;
const SOCK_DGRAM = 2;
const SOCK_RAW = 3;
const SOCK_NONBLOCK = 0o4000;
const SOCK_CLOEXEC = 0o2000000;
const SOCKADDR_LL_BYTES = 20;
const SOCKADDR_NL_BYTES = 12;
const SIOCETHTOOL = 0x8946;
const ETHTOOL_STXCSUM = 0x17;
const IFREQ_BYTES = 40;
const IFREQ_DATA_OFFSET = 16;

const calls = systemCalls((libc, koffi) => ({
  socket: libc.func("int socket(int domain, int type, int protocol)"),
  bind: libc.func("int bind(int fd, const void *address, uint32_t length)"),
  read: libc.func("long read(int fd, void *target, size_t size)"),
  write: libc.func("long write(int fd, const void *source, size_t size)"),
  addressOf: (buffer: Buffer): bigint => koffi.address(buffer),
}));

export class RawSocket {
  /** -1 once closed, because the number may be another file's by then. */
  #fd: number;

  private constructor(fd: number) {
    this.#fd = fd;
  }

  /** Listens for frames of one EtherType. Returns undefined if the interface is gone, or this process may not. */
  static forFrames(interfaceIndex: number, etherType: number): RawSocket | undefined {
    const address = Buffer.alloc(SOCKADDR_LL_BYTES);
    address.writeUInt16LE(AF_PACKET, 0);
    address.writeUInt16BE(etherType, 2);
    address.writeInt32LE(interfaceIndex, 4);
    return RawSocket.#bound(address, 0);
  }

  /** Talks with the kernel, and listens to the multicast `groups`. Returns undefined if the kernel refuses. */
  static forNetlink(protocol: number, groups: number): RawSocket | undefined {
    const address = Buffer.alloc(SOCKADDR_NL_BYTES);
    address.writeUInt16LE(AF_NETLINK, 0);
    address.writeUInt32LE(groups, 8);
    return RawSocket.#bound(address, protocol);
  }

  static #bound(address: Buffer, protocol: number): RawSocket | undefined {
    const fd: number =
      calls()?.socket(address.readUInt16LE(), SOCK_RAW | SOCK_NONBLOCK | SOCK_CLOEXEC, protocol) ?? -1;
    if (fd < 0) return undefined;
    const socket = new RawSocket(fd);
    if (calls()!.bind(fd, address, address.length) === 0) return socket;
    socket.close();
    return undefined;
  }

  /** A frame that the interface does not take is lost. */
  send(frame: Buffer): void {
    calls()!.write(this.#fd, frame, frame.length);
  }

  /** Reads the beginning of the next frame into `target`, and returns its size; 0 if no frame waits. */
  receive(target: Buffer): number {
    return Math.max(0, calls()!.read(this.#fd, target, target.length));
  }

  /** Closes the socket in another thread, because the kernel takes milliseconds for that. */
  close(): void {
    if (this.#fd !== -1) close(this.#fd, () => undefined);
    this.#fd = -1;
  }
}

/** Makes the kernel compute the checksums of what this host sends on the interface, as `ethtool -K NAME tx off` does. */
export function endChecksumOffload(name: string): void {
  const system = calls();
  if (system === undefined) return;
  // One buffer holds the `ifreq` and, behind it, the command to which it points.
  const request = Buffer.allocUnsafeSlow(IFREQ_BYTES + 8).fill(0);
  request.write(name);
  request.writeUInt32LE(ETHTOOL_STXCSUM, IFREQ_BYTES);
  request.writeBigUInt64LE(system.addressOf(request) + BigInt(IFREQ_BYTES), IFREQ_DATA_OFFSET);
  const fd: number = system.socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
  try {
    descriptorCalls()!.ioctl(fd, SIOCETHTOOL, request);
  } finally {
    closeSync(fd);
  }
}
