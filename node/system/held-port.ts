/**
 * Keeps a TCP port from other users while its server is down. The socket is bound, but does not listen, so clients are
 * refused at once. Only this user can bind the port beside it, with `SO_REUSEPORT`.
 */

import { closeSync } from "node:fs";
import { isIP } from "node:net";
import { getSystemErrorMessage } from "node:util";
import { startChild } from "./child-process.ts";
import { optionCalls, systemCalls } from "./libc.ts";

/** The layouts of `sockaddr_in` and `sockaddr_in6`. */
const IPV4 = { family: 2, sizeBytes: 16, addressOffset: 4 };
const IPV6 = { family: 10, sizeBytes: 28, addressOffset: 8 };
/** SOCK_STREAM and SOCK_CLOEXEC. */
const STREAM = 1 | 0o2000000;
const SO_REUSEPORT = { level: 1, name: 15 };
/** Lets a socket have an address that the host gets only later in its boot. */
const IP_FREEBIND = { level: 0, name: 15 };

const socketCalls = systemCalls((libc, koffi) => ({
  socket: libc.func("int socket(int domain, int type, int protocol)"),
  bind: libc.func("int bind(int fd, const void *address, uint32_t length)"),
  parse: libc.func("int inet_pton(int family, const char *text, _Out_ void *address)"),
  errno: (): number => koffi.errno(),
}));

/** Starts a process that holds the port until it is killed, and returns its id. Throws if the port is taken. */
export async function holdPort(address: { host: string; port: number }): Promise<number> {
  const fd = boundSocket(address);
  try {
    // `sleep` takes hardly any memory, and an update does not replace it.
    const holder = await startChild("sleep", ["infinity"], {
      stdio: ["ignore", "ignore", "ignore", fd],
      detached: true,
    });
    holder.unref();
    return holder.pid;
  } finally {
    closeSync(fd);
  }
}

function boundSocket({ host, port }: { host: string; port: number }): number {
  const [calls, options] = [socketCalls(), optionCalls()];
  if (calls === undefined || options === undefined) throw new Error("the C library cannot be loaded");
  const { family, sizeBytes, addressOffset } = isIP(host) === 4 ? IPV4 : IPV6;
  const address = Buffer.alloc(sizeBytes);
  address.writeUInt16LE(family);
  address.writeUInt16BE(port, 2);
  calls.parse(family, host, address.subarray(addressOffset));
  const fd: number = calls.socket(family, STREAM, 0);
  const isBound =
    fd >= 0 &&
    [SO_REUSEPORT, IP_FREEBIND].every(
      ({ level, name }) => options.set(fd, level, name, Int32Array.of(1), 4) === 0,
    ) &&
    calls.bind(fd, address, sizeBytes) === 0;
  if (isBound) return fd;
  const reason = getSystemErrorMessage(-calls.errno());
  if (fd >= 0) closeSync(fd);
  throw new Error(`port ${port} of ${host} cannot be held: ${reason}`);
}
