/** Asks the kernel which user is at the other end of a unix socket. */

import { readFile } from "node:fs/promises";
import type { Socket } from "node:net";
import { userName } from "./accounts.ts";
import { systemCalls } from "./libc.ts";

export type PeerUser = {
  name: string;
  /** The user's id; absent if the kernel cannot be asked. */
  uid?: number;
  /** The original login name, if the user has switched accounts with `sudo` or `su`. */
  login?: string;
};

const SOL_SOCKET = 1;
const SO_PEERCRED = 17;
/** Size of `struct ucred`, which has a process id, a user id and a group id of 32 bits each. */
const CREDENTIALS_BYTES = 12;
/** The login uid of a process that was not started from a login, such as a service. */
const NO_LOGIN = 0xffff_ffff;

type GetOption = (fd: number, level: number, name: number, value: Buffer, length: Uint32Array) => number;

const getOption = systemCalls(
  (libc) => libc.func("int getsockopt(int, int, int, _Out_ void *, _Inout_ uint32_t *)") as GetOption,
);

/**
 * Returns the user at the other end of the connection. Call this as soon as the connection is made, because the
 * process at the other end may soon exit.
 */
export async function peerUser(socket: Socket): Promise<PeerUser> {
  const peer = credentialsOf(socket);
  if (peer === undefined) return { name: "unknown" };
  const { pid, uid } = peer;
  const [name, loginUid] = await Promise.all([userName(uid), loginOf(pid)]);
  if (loginUid === undefined || loginUid === uid) return { name, uid };
  return { name, uid, login: await userName(loginUid) };
}

function credentialsOf(socket: Socket): { pid: number; uid: number } | undefined {
  // `_handle` is not public, but Node offers no other way to a connection's descriptor.
  const fd = (socket as unknown as { _handle?: { fd: number } })._handle?.fd ?? -1;
  const value = Buffer.alloc(CREDENTIALS_BYTES);
  const length = Uint32Array.of(CREDENTIALS_BYTES);
  if (fd < 0 || getOption()?.(fd, SOL_SOCKET, SO_PEERCRED, value, length) !== 0) return undefined;
  if (length[0] !== CREDENTIALS_BYTES) return undefined;
  return { pid: value.readInt32LE(0), uid: value.readUInt32LE(4) };
}

async function loginOf(pid: number): Promise<number | undefined> {
  // The process may have ended, or the kernel may lack auditing.
  const text = await readFile(`/proc/${pid}/loginuid`, "latin1").catch(() => "");
  const uid = Number(text.trim() || NO_LOGIN);
  return uid === NO_LOGIN ? undefined : uid;
}
