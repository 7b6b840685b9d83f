/** Reads and sets options of a TCP socket for which Node has no function. */

import type { Socket } from "node:net";
import { descriptorOf } from "../system/descriptors.ts";
import { systemCalls } from "../system/libc.ts";

const SOL_SOCKET = 1;
const SO_PRIORITY = 12;
const SO_RCVLOWAT = 18;
const SO_SNDBUFFORCE = 32;
const SO_MAX_PACING_RATE = 47;
const IPPROTO_IP = 0;
const IP_TOS = 1;
const IPPROTO_IPV6 = 41;
const IPV6_TCLASS = 67;
const IPPROTO_TCP = 6;
const TCP_MAXSEG = 2;
const TCP_INFO = 11;
const TCP_CONGESTION = 13;
const TCP_NOTSENT_LOWAT = 25;
/**
 * The DSCP class CS3, in the upper six bits of the TOS byte. Some switches give CS2 less priority than unmarked
 * packets.
 */
const CLASS_CS3 = 24 << 2;
/** Linux's queue `pfifo_fast` sends this priority before all others. Higher ones are for root only. */
const PRIORITY_INTERACTIVE = 6;
/** Field offsets in the kernel's `struct tcp_info`. They are stable: new fields are only appended. */
const TIMEOUTS_OFFSET = 2;
const FLAGS_OFFSET = 7;
const DELIVERY_RATE_APP_LIMITED = 1;
const SEGMENT_BYTES_OFFSET = 16;
const UNACKED_SEGMENTS_OFFSET = 24;
const RTT_OFFSET = 68;
const BYTES_ACKED_OFFSET = 120;
const UNSENT_OFFSET = 144;
const MIN_RTT_OFFSET = 148;
const DELIVERY_RATE_OFFSET = 160;
const BUSY_TIME_OFFSET = 168;
const HELD_BY_PEER_OFFSET = 176;
const INFO_BYTES = 256;
const NAME_BYTES = 16;

const FIONREAD = 0x541b;
/**
 * The kernel buffers at most this many unsent bytes for a socket. Without a limit it buffers megabytes, and on a slow
 * link a ping or a guest's read would wait for seconds behind them.
 */
export const UNSENT_BYTES_MAX = 128 << 10;

const [AF_INET, AF_INET6] = [2, 10];
/** SOCK_STREAM, SOCK_CLOEXEC and SOCK_NONBLOCK. */
const STREAM = 1 | 0o2000000 | 0o4000;
/** This segment size keeps packets within 1280 bytes, which every IPv6 path must carry. */
const SMALL_SEGMENT_BYTES = 1180;

type SocketCalls = {
  open(domain: number, type: number, protocol: number): number;
  get(fd: number, level: number, name: number, value: Buffer, length: Uint32Array): number;
  set(fd: number, level: number, name: number, value: Buffer, length: number): number;
  ask(fd: number, request: number, answer: Int32Array): number;
};

/** Measurements of the kernel for one connection. */
export type TcpInfo = {
  /** The shortest round trip so far, in microseconds. */
  minRttUs: number;
  /** The mean of the latest round trips, in microseconds. */
  rttUs: number;
  /** Sent, and not acknowledged yet. */
  inFlightBytes: number;
  /** In the kernel, and not sent yet. */
  unsentBytes: number;
  bytesAcked: number;
  /** How often in a row the kernel has sent data again because no answer came. Each time it waits twice as long. */
  timeouts: number;
  /**
   * How many bytes per second have reached the peer lately. The value does not fall if there was little to send.
   * Undefined before Linux 4.9.
   */
  deliveryRate: number | undefined;
  /** True if there was too little to send when `deliveryRate` was measured. */
  isRateAtLeast: boolean;
  /** Total time during which the socket had unacknowledged data. Absent before Linux 4.10. */
  busyMs?: number;
  /** The part of `busyMs` in which the peer's window was closed. */
  heldByPeerMs?: number;
};

/** For relayed sockets: the round trip from the relay to the peer, in microseconds. */
const beyondUs = new WeakMap<Socket, number>();

/** Sets the round trip from the relay to the peer. `tcpInfo` adds it, as the kernel measures only up to the relay. */
export function setRoundTripBeyond(socket: Socket, roundTripMs: number): void {
  beyondUs.set(socket, roundTripMs * 1000);
}

/** Returns the kernel's measurements for a connection; undefined if the system does not offer them. */
export function tcpInfo(socket: Socket): TcpInfo | undefined {
  const info = option(socket, { name: TCP_INFO, sizeBytes: INFO_BYTES });
  if (info === undefined || info.length < MIN_RTT_OFFSET + 4) return undefined;
  const hasRate = info.length >= DELIVERY_RATE_OFFSET + 8;
  const restUs = beyondUs.get(socket) ?? 0;
  return {
    minRttUs: info.readUInt32LE(MIN_RTT_OFFSET) + restUs,
    rttUs: info.readUInt32LE(RTT_OFFSET) + restUs,
    inFlightBytes: info.readUInt32LE(UNACKED_SEGMENTS_OFFSET) * info.readUInt32LE(SEGMENT_BYTES_OFFSET),
    unsentBytes: info.readUInt32LE(UNSENT_OFFSET),
    bytesAcked: Number(info.readBigUInt64LE(BYTES_ACKED_OFFSET)),
    timeouts: info[TIMEOUTS_OFFSET]!,
    isRateAtLeast: (info[FLAGS_OFFSET]! & DELIVERY_RATE_APP_LIMITED) !== 0,
    deliveryRate: hasRate ? Number(info.readBigUInt64LE(DELIVERY_RATE_OFFSET)) : undefined,
    ...(info.length >= HELD_BY_PEER_OFFSET + 8 && {
      busyMs: Number(info.readBigUInt64LE(BUSY_TIME_OFFSET)) / 1000,
      heldByPeerMs: Number(info.readBigUInt64LE(HELD_BY_PEER_OFFSET)) / 1000,
    }),
  };
}

export function congestionControl(socket: Socket): string | undefined {
  return option(socket, { name: TCP_CONGESTION, sizeBytes: NAME_BYTES })?.toString("latin1").split("\0")[0];
}

/** Sets the socket's congestion control algorithm, such as "bbr". Returns false if the system refuses. */
export function setCongestionControl(socket: Socket, name: string): boolean {
  const value = Buffer.from(name);
  return socketCalls()?.set(descriptorOf(socket), IPPROTO_TCP, TCP_CONGESTION, value, value.length) === 0;
}

/** Limits the unsent bytes that the kernel buffers for the socket. An urgent message cannot overtake them. */
export function setUnsentMax(socket: Socket, bytes: number): void {
  setNumber(socket, { level: IPPROTO_TCP, name: TCP_NOTSENT_LOWAT, value: bytes });
}

/** Lets the socket count as readable only when this many bytes have arrived, or the connection has ended. */
export function setWakingBytes(socket: Socket, bytes: number): void {
  setNumber(socket, { level: SOL_SOCKET, name: SO_RCVLOWAT, value: bytes });
}

/** Returns how many received bytes wait in the kernel. */
export function unreadBytes(socket: Socket): number {
  const bytes = new Int32Array(1);
  socketCalls()?.ask(descriptorOf(socket), FIONREAD, bytes);
  return bytes[0]!;
}

/**
 * Sets the socket's send buffer, which limits the unacknowledged bytes, even above the system's maximum. Does nothing
 * unless this process runs as root.
 */
export function setInFlightMax(socket: Socket, bytes: number): void {
  setNumber(socket, { level: SOL_SOCKET, name: SO_SNDBUFFORCE, value: bytes });
}

/** Limits the socket's send rate, including data that is already buffered. Undefined removes the limit. */
export function setSendRateMax(socket: Socket, bytesPerSecond: number | undefined): void {
  const value = bytesPerSecond === undefined || bytesPerSecond >= 2 ** 31 ? -1 : Math.ceil(bytesPerSecond);
  setNumber(socket, { level: SOL_SOCKET, name: SO_MAX_PACING_RATE, value });
}

/**
 * Opens a socket on which both ends send small segments only. Returns its file descriptor; undefined if the system does not
 * allow it. The kernel takes this setting only before the socket is connected, and Node gives no access to it then.
 */
export function openSmallSegments(family: 4 | 6): number | undefined {
  const calls = socketCalls();
  const fd = calls?.open(family === 4 ? AF_INET : AF_INET6, STREAM, 0) ?? -1;
  if (calls === undefined || fd < 0) return undefined;
  const encoded = Buffer.alloc(4);
  encoded.writeInt32LE(SMALL_SEGMENT_BYTES);
  calls.set(fd, IPPROTO_TCP, TCP_MAXSEG, encoded, encoded.length);
  return fd;
}

/**
 * Gives the socket's packets priority over other traffic: the DSCP class CS3 for routers, and a socket priority for
 * this host's own network card.
 */
export function setUrgent(socket: Socket): void {
  setNumber(socket, { level: IPPROTO_IP, name: IP_TOS, value: CLASS_CS3 });
  if (socket.remoteFamily === "IPv6")
    setNumber(socket, { level: IPPROTO_IPV6, name: IPV6_TCLASS, value: CLASS_CS3 });
  // Set the priority last, because setting the class overwrites it.
  setNumber(socket, { level: SOL_SOCKET, name: SO_PRIORITY, value: PRIORITY_INTERACTIVE });
}

function setNumber(
  socket: Socket,
  { level, name, value }: { level: number; name: number; value: number },
): void {
  const encoded = Buffer.alloc(4);
  encoded.writeInt32LE(value);
  socketCalls()?.set(descriptorOf(socket), level, name, encoded, encoded.length);
}

function option(
  socket: Socket,
  { name, sizeBytes }: { name: number; sizeBytes: number },
): Buffer | undefined {
  const fd = descriptorOf(socket);
  const calls = fd < 0 ? undefined : socketCalls();
  if (calls === undefined) return undefined;
  const value = Buffer.alloc(sizeBytes);
  const length = Uint32Array.of(sizeBytes);
  return calls.get(fd, IPPROTO_TCP, name, value, length) === 0 ? value.subarray(0, length[0]) : undefined;
}

const socketCalls = systemCalls<SocketCalls>((libc) => ({
  open: libc.func("int socket(int domain, int type, int protocol)"),
  get: libc.func("int getsockopt(int fd, int level, int name, void *value, uint32_t *length)"),
  set: libc.func("int setsockopt(int fd, int level, int name, const void *value, uint32_t length)"),
  ask: libc.func("int ioctl(int fd, unsigned long request, void *answer)"),
}));
