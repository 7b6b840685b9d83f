/**
 * A socket that receives into a reusable buffer.
 *
 * A stream of Node allocates 64 KiB for every read; with one fixed buffer, large writes are twice as fast. The option
 * for that (`onread`) works only for sockets that we construct, so the accepted socket's handle is moved into a new
 * socket. That uses a private part of Node. If the handle is not found, plain "data" events are used, which are
 * slower.
 *
 * A connection has a buffer of 4 KiB while it negotiates, and gets the large one with its first request. So a
 * thousand unfinished negotiations need little memory.
 */
import { Socket, type SocketConstructorOpts } from "node:net";

const NEGOTIATING_SIZE_BYTES = 4 << 10;

export interface Receiver {
  /**
   * Called with bytes that have arrived, in a buffer that is used again for the next ones. The receiver may use the
   * bytes until this call returns. If the receiver pauses the socket during the call, it may use them until it resumes
   * the socket.
   */
  received(bytes: Buffer, length: number): void;
  readonly receivesPayload: boolean;
}

type SocketWithHandle = { _handle?: object | null };

/**
 * Takes over `accepted` (created with `pauseOnConnect`) for `receiver`, and returns the socket to use from now on.
 */
export function receiveFrom(
  accepted: Socket,
  receiver: Receiver,
  { staticBufferSizeBytes }: { staticBufferSizeBytes: number },
): Socket {
  const handle = (accepted as unknown as SocketWithHandle)._handle;
  if (staticBufferSizeBytes === 0 || handle === undefined || handle === null)
    return receivePlainly(accepted, receiver);

  (accepted as unknown as SocketWithHandle)._handle = null;
  // The handle was moved, so this closes nothing. It only tells the listening server that the old socket is gone.
  accepted.destroy();
  const small = Buffer.allocUnsafeSlow(NEGOTIATING_SIZE_BYTES);
  let large: Buffer | undefined;
  const options = {
    handle,
    allowHalfOpen: true,
    readable: true,
    writable: true,
    onread: {
      buffer: (): Buffer => {
        if (!receiver.receivesPayload) return small;
        large ??= Buffer.allocUnsafeSlow(staticBufferSizeBytes);
        return large;
      },
      callback: (length: number, bytes: Uint8Array): boolean => {
        receiver.received(bytes as Buffer, length);
        return true;
      },
    },
  };
  const socket = new Socket(options as SocketConstructorOpts);
  socket.resume();
  return socket;
}

function receivePlainly(socket: Socket, receiver: Receiver): Socket {
  socket.on("data", (bytes: Buffer) => receiver.received(bytes, bytes.length));
  socket.resume();
  return socket;
}
