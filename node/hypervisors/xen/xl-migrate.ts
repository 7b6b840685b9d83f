/**
 * Runs one `xl migrate` at the source. xl pipes its stream into a transport command. We give it one that answers with
 * the receiver's first message, and leaves the pipe to this process. After that xl gets no further message: see
 * xl-handshake.ts.
 */

import { constants, openSync, readSync } from "node:fs";
import { open } from "node:fs/promises";
import { Socket } from "node:net";
import { MEMORY_CHUNK_SIZE_MAX } from "../../../protocol/limits.ts";
import { type Child, startChild } from "../../system/child-process.ts";
import { descriptorOf } from "../../system/descriptors.ts";
import { killQuietly } from "../../system/process-start.ts";
import { adminPath } from "../../system/run.ts";
import { enlargeWriteBuffer } from "../../system/write-buffer.ts";
import { stopDirtyPageLog } from "./own-programs.ts";
import { ORDERS, ORDERS_FD, type Order } from "./save-helper-protocol.ts";
import { BANNER } from "./xl-handshake.ts";

/** The socket between the transport command and this process. */
const SOCKET_FD = 3;
/** The descriptor under which the transport command keeps xl's pipe. */
const PIPE_FD = 5;
/**
 * The command to which xl pipes its stream. It says its process id, and is told whether this process has opened the
 * pipe. If so, it only waits for the socket's end. If not, it copies the stream to the socket.
 *
 * The command must keep its stdout open: xl waits for answers there, and would take the end of the output for an answer.
 */
const TRANSPORT = [
  `printf '${BANNER.trim()}\\n'`,
  `exec ${PIPE_FD}<&0 <&${SOCKET_FD}`,
  `echo $$ >&${SOCKET_FD}`,
  "read answer || exit",
  `if [ "$answer" = copy ]; then exec 4>&1; exec cat <&${PIPE_FD} >&${SOCKET_FD}; fi`,
  `exec ${PIPE_FD}<&-`,
  "read end",
].join("; ");
/** A larger pipe would be faster, but a suspended guest waits for all that is in it. */
const PIPE_BYTES = 256 << 10;
/** Leaves room in one message for what the reader has held back: a part of a page, or a record's page numbers. */
const LONG_PIECE_BYTES = MEMORY_CHUNK_SIZE_MAX - (12 << 10);

export class XlMigrate {
  readonly pid: number;
  /** Where this process's part of the log begins. */
  readonly logFrom: number;
  readonly stream: Socket;
  readonly #exited: Promise<void>;
  readonly #orders: Socket | undefined;

  private constructor(child: Child, logFrom: number, stream: Socket, exited: Promise<void>) {
    this.pid = child.pid;
    this.#orders = child.stdio[ORDERS_FD] as Socket | undefined;
    this.logFrom = logFrom;
    this.stream = stream;
    this.#exited = exited;
  }

  /** Starts `xl migrate`, whose output is appended to `logPath`. `helperEnv` makes it run our save helper. */
  static async begin({
    xl,
    domid,
    logPath,
    helperEnv,
  }: {
    xl: string;
    domid: number;
    logPath: string;
    helperEnv?: Record<string, string> | undefined;
  }): Promise<XlMigrate> {
    const log = await open(logPath, "a");
    try {
      const { size } = await log.stat();
      const child = await startChild(xl, ["migrate", "-s", "", String(domid), TRANSPORT], {
        // Run xl in a process group of its own, so that all its processes can be killed at once.
        detached: true,
        stdio: ["ignore", log.fd, log.fd, "pipe", ...(helperEnv ? ["pipe" as const] : [])],
        env: { PATH: adminPath(), ...helperEnv },
      });
      const exited = new Promise<void>((resolve) => child.once("exit", () => resolve()));
      // The helper may end at any time. The reader of the stream notices that.
      child.stdio[ORDERS_FD]?.on("error", () => undefined);
      // Our helper would not notice that xl was killed, and would go on with its passes.
      if (helperEnv) child.once("exit", () => killQuietly(-child.pid));
      // The next xl starts only after this, because a guest has only one dirty page log.
      const ended = exited.then(() => helperEnv && stopDirtyPageLog(domid, helperEnv));
      return new XlMigrate(child, size, await streamOf(child.stdio[SOCKET_FD] as Socket), ended);
    } finally {
      await log.close();
    }
  }

  get hasOurHelper(): boolean {
    return this.#orders !== undefined;
  }

  /** Answers a count of our save helper. */
  order(order: Order): void {
    this.#orders?.write(Uint8Array.of(ORDERS[order]));
  }

  /** Resolves when xl has written the VM's configuration at the start of the stream, or has exited. */
  async begun(): Promise<void> {
    const { stream } = this;
    const { promise, resolve } = Promise.withResolvers<void>();
    stream.once("readable", resolve);
    await Promise.race([promise, this.#exited]);
    stream.off("readable", resolve);
  }

  /**
   * Yields the stream. Node reads only 64 KiB at a time, and each piece becomes a message, which costs about the same
   * whatever its size is. So while `wantsLong`, a piece also has what waits in the pipe.
   */
  async *pieces(wantsLong: () => boolean): AsyncGenerator<Uint8Array> {
    for await (const read of this.stream.iterator({ destroyOnReturn: false }))
      yield wantsLong() ? withWaiting(read, this.stream) : read;
  }

  /** Closes the stream: xl fails, and resumes the guest if it had suspended it. */
  async abandon(): Promise<void> {
    this.stream.destroy();
    this.#orders?.destroy();
    await this.#exited;
  }

  /** Kills xl and all its processes at once, so that it cannot decide anything more. */
  async kill(): Promise<void> {
    killQuietly(-this.pid);
    await this.#exited;
    this.stream.destroy();
  }
}

/** Appends to `read` what the kernel has of the stream, without waiting. */
function withWaiting(read: Buffer, stream: Socket): Buffer {
  // A direct read would overtake the bytes in Node's buffer.
  if (stream.readableLength > 0 || read.length >= LONG_PIECE_BYTES) return read;
  const piece = Buffer.allocUnsafeSlow(LONG_PIECE_BYTES);
  try {
    const length = readSync(descriptorOf(stream), piece.subarray(read.length));
    return piece.subarray(0, read.copy(piece) + length);
  } catch {
    // Nothing waits, or the stream is over. Node's own reading finds out which.
    return read;
  }
}

/** Returns xl's stream, which is empty if xl has failed to start the transport command. Closing it ends that command. */
async function streamOf(socket: Socket): Promise<Socket> {
  // The command may end at any time. The reader of the stream notices that.
  socket.on("error", () => undefined);
  const said = socket.iterator({ destroyOnReturn: false });
  const pid = await said.next().catch(() => undefined);
  await said.return?.();
  if (pid === undefined || pid.done === true) return socket;
  const pipe = pipeOf(Number(String(pid.value)));
  socket.write(pipe === undefined ? "copy\n" : "opened\n");
  return pipe?.once("close", () => socket.destroy()) ?? socket;
}

/** Opens the pipe that the transport command holds; undefined if the system does not allow that. */
function pipeOf(pid: number): Socket | undefined {
  try {
    const fd = openSync(`/proc/${pid}/fd/${PIPE_FD}`, constants.O_RDONLY | constants.O_NONBLOCK);
    const pipe = new Socket({ fd, readable: true, writable: false });
    enlargeWriteBuffer(pipe, PIPE_BYTES);
    return pipe;
  } catch {
    return undefined;
  }
}
