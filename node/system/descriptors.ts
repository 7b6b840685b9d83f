/**
 * Passes open descriptors to other processes over unix sockets, and makes the sockets for that. Node can pass only its own
 * kinds of handles, and only to other processes of Node.
 */

import type { Socket } from "node:net";
import { constants } from "node:os";
import { systemCalls } from "./libc.ts";

const AF_UNIX = 1;
const SOCK_STREAM = 1;
const SOCK_NONBLOCK = 0o4000;
const SOCK_CLOEXEC = 0o2000000;
const SOL_SOCKET = 1;
const SCM_RIGHTS = 1;
const MSG_DONTWAIT = 0x40;
const MSG_NOSIGNAL = 0x4000;
const MSG_CMSG_CLOEXEC = 0x40000000;
/** Size of `struct cmsghdr`, the head of a control message: its length, level and type. The data follows. */
const CONTROL_HEAD_BYTES = 16;
/** Size of a control message with one descriptor: the head and the descriptor, rounded up to whole words. */
const CONTROL_BYTES = 24;
const F_DUPFD_CLOEXEC = 1030;
const BACKLOG = 8;

export interface DescriptorCalls {
  /** Returns the descriptor of a socket that listens at `path`, which must be free. */
  listenAt(path: string): number;
  /** Connects to the socket at `path`; undefined if no process accepts there now. */
  connectTo(path: string): number | undefined;
  /** Returns both ends of a stream. Child processes do not inherit them. */
  pair(): [number, number];
  /** Returns a second descriptor of the same file or socket. Child processes do not inherit it. */
  duplicate(fd: number): number;
  /**
   * Sends `data` with a copy of the descriptor `passed`. Returns false if the socket has no room now; nothing was sent
   * then.
   */
  send(socket: number, data: Uint8Array, passed: number): boolean;
  /** Takes the next descriptor that was sent to the socket, and returns it; undefined if none is waiting. */
  receive(socket: number): number | undefined;
  /** Calls `ioctl`. The kernel reads and changes `argument`, unless that is a plain number. */
  ioctl(fd: number, request: number, argument: Buffer | number): void;
}

/** Returns the `DescriptorCalls`; undefined if their native library does not load on this machine. */
export const descriptorCalls: () => DescriptorCalls | undefined = systemCalls((libc, koffi) => {
  const socket = libc.func("int socket(int domain, int type, int protocol)");
  const bind = libc.func("int bind(int fd, const void *address, uint32_t length)");
  const connect = libc.func("int connect(int fd, const void *address, uint32_t length)");
  const listen = libc.func("int listen(int fd, int backlog)");
  const close = libc.func("int close(int fd)");
  const fcntl = libc.func("int fcntl(int fd, int command, int value)");
  const socketpair = libc.func("int socketpair(int domain, int type, int protocol, _Out_ int *fds)");
  const ioctl = libc.func("int ioctl(int fd, unsigned long request, void *argument)");
  const ioctlWithNumber = libc.func("int ioctl(int fd, unsigned long request, unsigned long argument)");
  const Piece = koffi.struct({ data: "void *", length: "size_t" });
  const Message = koffi.struct({
    name: "void *",
    nameLength: "uint32_t",
    pieces: koffi.pointer(Piece),
    pieceCount: "size_t",
    control: "void *",
    controlLength: "size_t",
    flags: "int",
  });
  const sendmsg = libc.func("sendmsg", "int64_t", ["int", koffi.pointer(Message), "int"]);
  const recvmsg = libc.func("recvmsg", "int64_t", ["int", koffi.inout(koffi.pointer(Message)), "int"]);

  const failed = (call: string): NodeJS.ErrnoException => {
    const errno = koffi.errno();
    const code = Object.entries(constants.errno).find(([, value]) => value === errno)?.[0] ?? String(errno);
    return Object.assign(new Error(`${call}: ${code}`), { code, errno, syscall: call });
  };
  const messageOf = (data: Uint8Array, control: Buffer): Record<string, unknown> => ({
    name: null,
    nameLength: 0,
    pieces: [{ data, length: data.length }],
    pieceCount: 1,
    control,
    controlLength: control.length,
    flags: 0,
  });

  const unixSocket = (flags = 0): number => {
    const fd = Number(socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | flags, 0));
    if (fd < 0) throw failed("socket");
    return fd;
  };
  const addressOf = (path: string): Buffer => {
    const address = Buffer.from(`\0\0${path}\0`);
    address.writeUInt16LE(AF_UNIX);
    return address;
  };

  return {
    listenAt(path) {
      const fd = unixSocket();
      const address = addressOf(path);
      if (bind(fd, address, address.length) === 0 && listen(fd, BACKLOG) === 0) return fd;
      const error = failed(`listen at ${path}`);
      close(fd);
      throw error;
    },
    connectTo(path) {
      const fd = unixSocket(SOCK_NONBLOCK);
      const address = addressOf(path);
      if (connect(fd, address, address.length) === 0) return fd;
      close(fd);
      return undefined;
    },
    pair() {
      const fds: [number, number] = [-1, -1];
      if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, fds) !== 0) throw failed("socketpair");
      return fds;
    },
    duplicate(fd) {
      const copy = Number(fcntl(fd, F_DUPFD_CLOEXEC, 0));
      if (copy < 0) throw failed("fcntl");
      return copy;
    },
    send(fd, data, passed) {
      const control = Buffer.alloc(CONTROL_BYTES);
      control.writeBigUInt64LE(BigInt(CONTROL_HEAD_BYTES + 4));
      control.writeInt32LE(SOL_SOCKET, 8);
      control.writeInt32LE(SCM_RIGHTS, 12);
      control.writeInt32LE(passed, CONTROL_HEAD_BYTES);
      const sent = Number(sendmsg(fd, messageOf(data, control), MSG_DONTWAIT | MSG_NOSIGNAL));
      // The data is so short that the kernel takes either all of it or nothing.
      if (sent === data.length) return true;
      const error = failed("sendmsg");
      if (error.code === "EAGAIN") return false;
      throw error;
    },
    receive(fd) {
      const control = Buffer.alloc(CONTROL_BYTES);
      const got = Number(recvmsg(fd, messageOf(Buffer.alloc(1), control), MSG_DONTWAIT | MSG_CMSG_CLOEXEC));
      if (got < 0) {
        const error = failed("recvmsg");
        if (error.code === "EAGAIN") return undefined;
        throw error;
      }
      const isDescriptor = control.readInt32LE(8) === SOL_SOCKET && control.readInt32LE(12) === SCM_RIGHTS;
      return isDescriptor ? control.readInt32LE(CONTROL_HEAD_BYTES) : undefined;
    },
    ioctl(fd, request, argument) {
      const call = typeof argument === "number" ? ioctlWithNumber : ioctl;
      if (Number(call(fd, request, argument)) < 0) throw failed("ioctl");
    },
  };
});

/**
 * Returns the socket's file descriptor; -1 if the socket is closed. `_handle` is not public, but Node offers no other
 * way to the descriptor.
 */
export function descriptorOf(socket: Socket): number {
  return (socket as unknown as { _handle?: { fd: number } | null })._handle?.fd ?? -1;
}
