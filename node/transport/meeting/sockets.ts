/** Helpers for the unencrypted TCP sockets used in hole punching and relaying. */

import { once } from "node:events";
import {
  connect,
  isIP,
  type OnReadOpts,
  Socket,
  type SocketConstructorOpts,
  type TcpNetConnectOpts,
} from "node:net";
import { openSmallSegments } from "../socket-options.ts";
import type { Endpoint } from "./wire.ts";

/** Routers forget idle connections, some after half a minute. */
const KEEP_ALIVE_MS = 15_000;
/** Long enough for two lost SYNs. */
const CONNECT_TIMEOUT_MS = 4_000;

/** Whether connections to this IP address need small segments (`narrow-paths.ts`). */
export type IsNarrow = (ip: string) => boolean;

/**
 * Begins to connect. Node binds the socket itself, with SO_REUSEADDR. That is all that a second socket needs to use the
 * same local port, as long as neither listens.
 */
export function beginConnecting(
  to: Endpoint,
  { from, isNarrow }: { from?: Endpoint; isNarrow: IsNarrow },
): Socket {
  const family = isIP(to.host);
  const options: TcpNetConnectOpts = {
    ...to,
    noDelay: true,
    keepAlive: true,
    keepAliveInitialDelay: KEEP_ALIVE_MS,
  };
  if (family !== 0) options.localAddress = from?.host ?? (family === 6 ? "::" : "0.0.0.0");
  if (from !== undefined) options.localPort = from.port;
  const fd = family !== 0 && isNarrow(to.host) ? openSmallSegments(family === 6 ? 6 : 4) : undefined;
  // Without `manualStart`, Node would read from the descriptor before it is connected.
  const small = fd === undefined ? {} : { fd, manualStart: true };
  return connect({ ...options, ...small }).on("error", ignore);
}

/** Connects to the first of the endpoints that answers. */
export async function connectToAny(
  endpoints: readonly Endpoint[],
  { isNarrow, signal }: { isNarrow: IsNarrow; signal: AbortSignal },
): Promise<Socket> {
  let failure: unknown = new Error("the other host announces no usable address");
  for (const endpoint of endpoints) {
    signal.throwIfAborted();
    const socket = beginConnecting(endpoint, { isNarrow });
    const timeout = AbortSignal.timeout(CONNECT_TIMEOUT_MS);
    try {
      await once(socket, "connect", { signal: AbortSignal.any([signal, timeout]) });
      return socket;
    } catch (error) {
      socket.destroy();
      failure = timeout.aborted ? new Error(`no answer at port ${endpoint.port} of ${endpoint.host}`) : error;
    }
  }
  throw failure;
}

type Handle = { reading: boolean; readStop(): number };

/**
 * Moves the connection into a new, paused `Socket` that has no listeners and does not read yet. The old one closes
 * without a word to the peer; bytes in its buffer are lost. Never call this from one of the socket's "data" listeners.
 *
 * Node does the same when it passes a socket to another process, but has no public function for it.
 */
export function renewed(socket: Socket, options: { onread?: OnReadOpts; allowHalfOpen?: true } = {}): Socket {
  const old = socket as unknown as { _handle: Handle | null };
  const handle = old._handle;
  if (handle === null || socket.destroyed)
    throw new Error("the connection was closed while it was being set up through a relay");
  handle.readStop();
  handle.reading = false;
  old._handle = null;
  socket.destroy();
  const withHandle = { ...options, handle, pauseOnCreate: true, readable: true, writable: true };
  return new Socket(withHandle as unknown as SocketConstructorOpts).on("error", ignore);
}

/** Ends the connection so that the peer sees a failure, not an orderly end. */
export function reset(socket: Socket): void {
  if (socket.destroyed) return;
  // Node cannot reset a socket whose own side is being closed.
  if (socket.writableEnded) socket.destroy();
  else socket.resetAndDestroy();
}

/** Socket errors need no handling: each also closes the socket, and callers wait for "close". */
function ignore(): void {}
