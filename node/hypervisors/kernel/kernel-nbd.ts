/**
 * Controls `/dev/nbdN`, the kernel's NBD client. This process opens and negotiates the connections, and passes them
 * to the kernel by netlink. The usual program nbd-client would not do: with it, requests fail when the server dies,
 * and a device cannot get a new connection.
 */

import { readdirSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { constants } from "node:os";
import { quietly } from "../../../protocol/errors.ts";
import { command } from "./commands.ts";
import { DeviceError } from "./errors.ts";
import {
  decodeReplies,
  encodeConnect,
  encodeDisconnect,
  encodeGetFamily,
  encodeReconfigure,
  familyOf,
  indexOf,
  type NbdConnect,
  type NetlinkReply,
} from "./nbd-netlink.ts";

const AF_NETLINK = 16;
const SOCK_RAW = 3;
const NETLINK_GENERIC = 16;
const DATAGRAM_BYTES_MAX = 8192;

type Koffi = typeof import("koffi");
type NetlinkCalls = {
  exchange(request: Buffer): NetlinkReply[];
};

let calls: NetlinkCalls | undefined;
let family: number | undefined;

/** Passes a connection to a free `/dev/nbdN`, and returns its number N. Throws DEVICE_FAILED. */
export function connectDevice(connect: NbdConnect): number {
  const replies = request(encodeConnect(nbdFamily(), connect), "connect");
  const answer = replies.find((reply) => reply.type === "answer");
  const index = answer === undefined ? undefined : indexOf(answer.attributes);
  if (index === undefined) throw new DeviceError("the kernel does not report which NBD device it used");
  return index;
}

/** Gives the device a new connection if its old one is dead. Otherwise nothing changes. */
export function reconnectDevice(options: { index: number; fd: number; identifier: string }): void {
  request(encodeReconfigure(nbdFamily(), options), "reconfigure");
}

/** Disconnects the device: requests that wait for it fail. Does nothing if the device is not connected. */
export function disconnectDevice(index: number): void {
  request(encodeDisconnect(nbdFamily(), index), "disconnect");
}

/** The identifier that `connectDevice` gave the device; undefined if the device is not connected. */
function identifierOf(index: number): string | undefined {
  return quietly(() => readFileSync(`/sys/block/nbd${index}/backend`, "utf8").trim());
}

/** The numbers of all devices with this identifier. */
export function devicesCalled(identifier: string): number[] {
  return readdirSync("/sys/block").flatMap((name) => {
    const index = /^nbd(\d+)$/.exec(name)?.[1];
    return index !== undefined && identifierOf(Number(index)) === identifier ? [Number(index)] : [];
  });
}

/**
 * Sends a flush through the device. Resolves when the server has answered it, which proves that the connection works.
 * The flush runs in a process of its own, because a process that waits for a dead NBD server cannot be killed. This
 * daemon is the server: if it waited for itself, it could not be killed and replaced.
 */
export async function flushDevice(index: number): Promise<void> {
  await command("sync", devicePath(index));
}

export function devicePath(index: number): string {
  return `/dev/nbd${index}`;
}

function request(message: Buffer, what: string): NetlinkReply[] {
  const replies = netlink().exchange(message);
  const error = replies.find((reply) => reply.type === "error");
  if (error !== undefined)
    throw new DeviceError(`the kernel refuses to ${what} an NBD device: ${nameOf(error.errno)}`);
  return replies;
}

function nbdFamily(): number {
  if (family !== undefined) return family;
  const replies = netlink().exchange(encodeGetFamily());
  const answer = replies.find((reply) => reply.type === "answer");
  family = answer === undefined ? undefined : familyOf(answer.attributes);
  if (family === undefined)
    throw new DeviceError("this kernel has no NBD client; load its module: modprobe nbd");
  return family;
}

function netlink(): NetlinkCalls {
  calls ??= load();
  return calls;
}

/**
 * Loads the system calls for netlink. Each request uses a new socket, so that no answer to another request can come
 * in between. The kernel answers before `send` returns.
 */
function load(): NetlinkCalls {
  const koffi = createRequire(import.meta.url)("koffi") as Koffi;
  const libc = koffi.load("libc.so.6");
  const socket = libc.func("int socket(int domain, int type, int protocol)");
  const send = libc.func("int64_t send(int fd, const void *data, size_t length, int flags)");
  const recv = libc.func("int64_t recv(int fd, _Out_ void *data, size_t length, int flags)");
  const close = libc.func("int close(int fd)");
  return {
    exchange: (message) => {
      const fd = Number(socket(AF_NETLINK, SOCK_RAW, NETLINK_GENERIC));
      if (fd < 0) throw new DeviceError(`netlink: ${nameOf(koffi.errno())}`);
      try {
        if (Number(send(fd, message, message.length, 0)) < 0)
          throw new DeviceError(`netlink: ${nameOf(koffi.errno())}`);
        const replies: NetlinkReply[] = [];
        // True if the kernel has sent all replies. The last reply is an acknowledgement, except for a lookup of a
        // netlink family, which gets none.
        const isOver = (): boolean =>
          replies.some(({ type }) => type !== "answer") || (replies.length > 0 && isMethod(message));
        while (!isOver()) {
          const bytes = Buffer.alloc(DATAGRAM_BYTES_MAX);
          const length = Number(recv(fd, bytes, bytes.length, 0));
          if (length < 0) throw new DeviceError(`netlink: ${nameOf(koffi.errno())}`);
          replies.push(...decodeReplies(bytes.subarray(0, length)));
        }
        return replies;
      } finally {
        close(fd);
      }
    },
  };
}

function isMethod(message: Buffer): boolean {
  return message.equals(encodeGetFamily());
}

function nameOf(errno: number): string {
  return Object.entries(constants.errno).find(([, value]) => value === errno)?.[0] ?? `errno ${errno}`;
}
