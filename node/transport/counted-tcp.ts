/**
 * @libp2p/tcp with some additions:
 *
 * - Each connection gives access to its socket, so that its bytes can be counted where they leave the host.
 * - One `send` makes one system call instead of one per buffer.
 * - The kernel buffers little unsent data, because an urgent message cannot overtake that data.
 * - A close delivers everything that was sent before it.
 * - Sockets can be marked as urgent, so that their packets are sent before other traffic.
 *
 * This file uses internals of @libp2p/tcp: it reads a connection's socket, and replaces some of its methods. Tests in
 * `test/node/transport` fail if a new version changes either.
 */

import { once } from "node:events";
import { Socket } from "node:net";
import type { AbortOptions, MultiaddrConnection, Transport, Upgrader } from "@libp2p/interface";
import { type TCPComponents, type TCPOptions, tcp } from "@libp2p/tcp";
import type { Uint8ArrayList } from "uint8arraylist";
import { assert } from "../../protocol/errors.ts";
import { familyOf } from "./own-addresses.ts";
import { openSmallSegments, setUnsentMax, setUrgent, UNSENT_BYTES_MAX } from "./socket-options.ts";

/** Fields of tcp's connection beyond its public interface. */
type TcpConnection = MultiaddrConnection & {
  socket: unknown;
  onData(data: Uint8Array): void;
  sendData(data: Uint8ArrayList): { sentBytes: number; canSendMore: boolean };
  sendClose(options?: AbortOptions): Promise<void>;
};

/**
 * The TCP socket of each connection. The key is the connection's `timeline` object: libp2p gives its `Connection`, on
 * which streams are opened, the same object as the TCP connection below it, and nothing else links the two.
 */
const sockets = new WeakMap<object, Socket>();

export function socketOf(connection: { timeline: object }): Socket {
  const socket = knownSocketOf(connection);
  assert(socket !== undefined, "a connection that did not come from countedTcp");
  return socket;
}

/**
 * Returns the connection's socket; undefined for an encrypted connection with its own `timeline`, unless `shareSocket`
 * was called for it.
 */
export function knownSocketOf(connection: { timeline: object }): Socket | undefined {
  return sockets.get(connection.timeline);
}

/** Records that the encrypted `connection` uses the socket of the TCP connection `below`, for `knownSocketOf`. */
export function shareSocket(connection: { timeline: object }, below: { timeline: object }): void {
  sockets.set(connection.timeline, socketOf(below));
}

export type CountedTcpOptions = TCPOptions & {
  /** Whether this connection's packets get priority in the kernel and in routers that support it. */
  isUrgent?: boolean;
  /** Whether the path to this address drops large packets, so that connections need small TCP segments. */
  isNarrow?: (address: string) => boolean;
  /**
   * Called when the handshakes on a new connection have failed. Gets the original error, of which libp2p
   * itself passes on only the text.
   */
  onUpgradeFailed?: (raw: MultiaddrConnection, error: unknown) => Error;
  /**
   * Called with each connection from another host before its handshakes. Throws to refuse the connection; returns a
   * function that is called when the handshakes have ended.
   */
  onInbound?: (raw: MultiaddrConnection, socket: Socket) => () => void;
  /** Called with the error when a connection from another host fails before it is ready. */
  onInboundFailed?: (raw: MultiaddrConnection, error: unknown) => void;
};

export function countedTcp(options: CountedTcpOptions = {}): (components: TCPComponents) => Transport {
  const { isUrgent = false, isNarrow, onUpgradeFailed, onInbound, onInboundFailed, ...tcpOptions } = options;
  const how = { isUrgent, onUpgradeFailed, onInbound, onInboundFailed };
  return (components) => {
    const transport = tcp(tcpOptions)(components);
    const dial = transport.dial.bind(transport);
    const createListener = transport.createListener.bind(transport);
    transport.dial = async (address, dialOptions) => {
      dialOptions.signal.throwIfAborted();
      // Do not open a socket if the dial brings a connected one (`shared-port.ts`).
      const isSmall = !("connected" in dialOptions) && isNarrow?.(address.toString());
      const socket = isSmall ? smallSegments(address.toString()) : {};
      return dial(address, { ...dialOptions, ...socket, upgrader: counting(dialOptions.upgrader, how) });
    };
    transport.createListener = (listenOptions) =>
      createListener({ ...listenOptions, upgrader: counting(listenOptions.upgrader, how) });
    return transport;
  };
}

/** Returns the connect options for a socket with small TCP segments. */
function smallSegments(address: string): { fd?: number; manualStart?: true } {
  const family = familyOf(address);
  const fd = family === undefined ? undefined : openSmallSegments(family === "IPv4" ? 4 : 6);
  // Node would otherwise read from the socket before it is connected.
  return fd === undefined ? {} : { fd, manualStart: true };
}

type How = {
  isUrgent: boolean;
  onUpgradeFailed: CountedTcpOptions["onUpgradeFailed"];
  onInbound: CountedTcpOptions["onInbound"];
  onInboundFailed: CountedTcpOptions["onInboundFailed"];
};

function counting(
  upgrader: Upgrader,
  { isUrgent, onUpgradeFailed, onInbound, onInboundFailed }: How,
): Upgrader {
  return {
    upgradeInbound: async (raw, options) => {
      let ended: (() => void) | undefined;
      try {
        const connection = tuned(raw, isUrgent);
        ended = onInbound?.(connection, socketOf(connection));
        await upgrader.upgradeInbound(connection, options);
      } catch (error) {
        onInboundFailed?.(raw, error);
        throw error;
      } finally {
        ended?.();
      }
    },
    upgradeOutbound: async (raw, options) => {
      try {
        return await upgrader.upgradeOutbound(tuned(raw, isUrgent), options);
      } catch (error) {
        throw onUpgradeFailed?.(raw, error) ?? error;
      }
    },
    createInboundAbortSignal: (signal) => upgrader.createInboundAbortSignal(signal),
    getConnectionEncrypters: () => upgrader.getConnectionEncrypters(),
    getStreamMuxers: () => upgrader.getStreamMuxers(),
  };
}

function tuned(raw: MultiaddrConnection, isUrgent: boolean): MultiaddrConnection {
  const connection = raw as TcpConnection;
  const { socket } = connection;
  assert(socket instanceof Socket, "@libp2p/tcp no longer shows its socket");
  sockets.set(raw.timeline, socket);
  setUnsentMax(socket, UNSENT_BYTES_MAX);
  if (isUrgent) setUrgent(socket);
  connection.sendData = (data) => writeAll(socket, data);
  closeOrderly(connection, socket);
  return raw;
}

/**
 * Writes all buffers with one system call. An encrypted frame consists of several: a header, pieces of
 * ciphertext and their tags.
 */
export function writeAll(socket: Socket, data: Uint8ArrayList): { sentBytes: number; canSendMore: boolean } {
  let sentBytes = 0;
  socket.cork();
  try {
    for (const buffer of data) {
      sentBytes += buffer.byteLength;
      socket.write(buffer);
    }
  } finally {
    socket.uncork();
  }
  return { sentBytes, canSendMore: !socket.writableNeedDrain };
}

/**
 * Makes `close` deliver the last data. With tcp's own close, the connection may be reset instead, and the peer loses
 * data. This happens if the socket still has unread bytes, or if the muxer answers a late message. So a closing
 * connection passes nothing on to the muxer, but reads until the peer has closed, too.
 */
function closeOrderly(connection: TcpConnection, socket: Socket): void {
  const close = connection.close.bind(connection);
  const onData = connection.onData.bind(connection);
  let leaving = false;
  connection.onData = (data) => {
    if (!leaving) onData(data);
  };
  connection.close = async (options) => {
    leaving = true;
    await close(options);
  };
  connection.sendClose = async ({ signal } = {}) => {
    if (socket.destroyed) return;
    socket.resume();
    socket.end();
    try {
      await once(socket, "close", signal === undefined ? {} : { signal });
    } catch (error) {
      socket.destroy();
      throw error;
    }
  };
}
