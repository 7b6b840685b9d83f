/** One connection to libvirt's daemon, on its unix socket. rpc-protocol.ts has the format of the messages. */

import { EventEmitter, once } from "node:events";
import { connect, type Socket } from "node:net";
import { Writable } from "node:stream";
import { messageOf } from "../../../protocol/errors.ts";
import { LibvirtError } from "./libvirt-error.ts";
import {
  encodeMessage,
  MESSAGE_TYPE,
  type Message,
  MessageSplitter,
  type Procedure,
  STATUS,
} from "./rpc-protocol.ts";
import * as xdr from "./xdr.ts";

/** The system's libvirt. Per-user VMs (`qemu:///session`) are not supported. */
const URI = "qemu:///system";
const AUTHENTICATION = { none: 0, polkit: 2 };
/** Ping interval while a call is pending. libvirt's event loop answers pings even if all its workers are busy. */
export const PING_MS = 5_000;
/** libvirt counts as hung after this much silence. */
export const SILENCE_MS = 60_000;
/** Time limit for a call while libvirt still answers pings. A worker may be stuck, say on a dead NFS server. */
export const CALL_MS = 300_000;
/** How long libvirt has to close a connection on request. */
const CLOSE_MS = 5_000;
/** Calls without a time limit here: they wait for a memory stream, QEMU or a guest agent. Callers set the limit. */
const OPEN_ENDED: readonly Procedure[] = [
  "DOMAIN_RESTORE_FLAGS",
  "DOMAIN_MONITOR_COMMAND",
  "DOMAIN_AGENT_COMMAND",
];
/** Every version of libvirt takes messages of a stream up to this size. */
const STREAM_PIECE_BYTES = 262_120;
export const RESTART = "`systemctl restart libvirtd` (or virtqemud) restarts it, and its guests run on";

type Call = PromiseWithResolvers<xdr.XdrReader> & { procedure: Procedure; waitedMs: number };
type Events = { event: [procedure: Procedure, body: xdr.XdrReader]; close: [] };

export class RpcConnection extends EventEmitter<Events> {
  readonly #socket: Socket;
  readonly #waiting = new Map<number, Call>();
  readonly #pings = setInterval(() => this.#ping(), PING_MS).unref();
  #silentMs = 0;
  #serial = 0;
  #hasStream = false;
  #loss: LibvirtError | undefined;

  private constructor(socket: Socket) {
    super();
    this.#socket = socket;
    const splitter = new MessageSplitter();
    socket.on("data", (chunk: Buffer) => {
      this.#silentMs = 0;
      try {
        for (const message of splitter.push(chunk)) this.#receive(message);
      } catch (cause) {
        this.#lose(`libvirt's answer cannot be read: ${messageOf(cause)}`, cause);
      }
    });
    socket.on("error", (cause) => this.#lose("libvirt has closed the connection", cause));
    socket.on("end", () => this.#lose("libvirt has closed the connection"));
  }

  /** Resolves when libvirt accepts calls. Throws the socket's own error if it cannot be opened, and else LibvirtError. */
  static async open(path: string): Promise<RpcConnection> {
    const socket = connect(path);
    await once(socket, "connect");
    const connection = new RpcConnection(socket);
    try {
      await connection.#authenticate();
      await connection.call("CONNECT_OPEN", xdr.optionalString(URI), xdr.int(0));
      return connection;
    } catch (error) {
      connection.#lose("the connection to libvirt was not opened", error);
      throw error;
    }
  }

  get isClosed(): boolean {
    return this.#loss !== undefined;
  }

  /** Returns the procedure's result. Throws LibvirtError. libvirt may run concurrent calls in any order. */
  async call(procedure: Procedure, ...values: readonly Buffer[]): Promise<xdr.XdrReader> {
    if (this.#loss !== undefined) throw this.#loss;
    const serial = ++this.#serial;
    const reply = Promise.withResolvers<xdr.XdrReader>();
    this.#waiting.set(serial, { ...reply, procedure, waitedMs: 0 });
    this.#socket.write(
      encodeMessage({ procedure, type: MESSAGE_TYPE.call, serial, status: STATUS.ok }, values),
    );
    return reply.promise;
  }

  /**
   * Calls a procedure that takes a stream of bytes, and returns that stream. libvirt drops the bytes of a stream that
   * has failed, so the caller must ask for the outcome.
   */
  async callWithStream(procedure: Procedure, ...values: readonly Buffer[]): Promise<Writable> {
    this.#hasStream = true;
    const reply = this.call(procedure, ...values);
    const header = { procedure, type: MESSAGE_TYPE.stream, serial: this.#serial, status: STATUS.continue };
    await reply;
    const write = (data: Buffer, _encoding: unknown, done: (error?: Error | null) => void): void => {
      if (data.length === 0) done();
      for (let offset = 0; offset < data.length; offset += STREAM_PIECE_BYTES) {
        const end = offset + STREAM_PIECE_BYTES;
        this.#socket.write(
          encodeMessage(header, [data.subarray(offset, end)]),
          end < data.length ? undefined : done,
        );
      }
    };
    // Ignore the error: each write reports it.
    return new Writable({ write }).on("error", () => undefined);
  }

  /** An idle connection does not keep this process from ending. */
  setIdle(isIdle: boolean): void {
    if (isIdle) this.#socket.unref();
    else this.#socket.ref();
  }

  /** Closes the connection. Idempotent. A pending call or a stream is cut off at once. */
  close(): void {
    if (this.isClosed) return;
    if (this.#waiting.size > 0 || this.#hasStream) this.#socket.destroy();
    else this.#askToClose();
    this.#end("the connection to libvirt was closed");
  }

  /** libvirt logs an error for each client that hangs up by itself. */
  #askToClose(): void {
    const header = { type: MESSAGE_TYPE.call, serial: ++this.#serial, status: STATUS.ok };
    this.#socket.write(encodeMessage({ procedure: "CONNECT_CLOSE", ...header }, []));
    this.#socket.unref().setTimeout(CLOSE_MS, () => this.#socket.destroy());
  }

  async #authenticate(): Promise<void> {
    // Root needs this call too: with polkit, libvirt authorizes root while it handles AUTH_LIST.
    const methods = (await this.call("AUTH_LIST")).array((reader) => reader.int());
    if (methods.length === 0 || methods.includes(AUTHENTICATION.none)) return;
    if (!methods.includes(AUTHENTICATION.polkit))
      throw new LibvirtError(
        'libvirt asks for a SASL password: set auth_unix_rw to "polkit" or "none" in its configuration',
      );
    await this.call("AUTH_POLKIT");
  }

  /** Counts pings instead of reading a clock, so that a stall of this process does not look like a hung libvirt. */
  #ping(): void {
    if (this.#waiting.size === 0) return;
    const late = [...this.#waiting.values()].find(
      ({ procedure, waitedMs }) => waitedMs >= CALL_MS && !OPEN_ENDED.includes(procedure),
    );
    if (this.#silentMs >= SILENCE_MS)
      this.#lose(`libvirt has not answered for ${SILENCE_MS / 1000} s; ${RESTART}`);
    else if (late !== undefined)
      this.#lose(`libvirt has not finished ${late.procedure} in ${CALL_MS / 1000} s; ${RESTART}`);
    if (this.isClosed) return;
    this.#silentMs += PING_MS;
    for (const call of this.#waiting.values()) call.waitedMs += PING_MS;
    const ping = {
      procedure: "KEEPALIVE_PING",
      type: MESSAGE_TYPE.event,
      serial: 0,
      status: STATUS.ok,
    } as const;
    this.#socket.write(encodeMessage(ping, []));
  }

  #receive({ procedure, type, serial, status, body }: Message): void {
    if (this.isClosed || procedure === undefined || procedure === "KEEPALIVE_PONG") return;
    if (type === MESSAGE_TYPE.event) this.emit("event", procedure, body);
    const reply = type === MESSAGE_TYPE.reply ? this.#waiting.get(serial) : undefined;
    if (reply === undefined) return;
    if (status === STATUS.ok) reply.resolve(body);
    else reply.reject(readError(body));
    this.#waiting.delete(serial);
  }

  #lose(text: string, cause?: unknown): void {
    this.#socket.destroy();
    this.#end(text, cause);
  }

  #end(text: string, cause?: unknown): void {
    if (this.#loss !== undefined) return;
    this.#loss = new LibvirtError(text, undefined, { cause });
    clearInterval(this.#pings);
    for (const { reject } of this.#waiting.values()) reject(this.#loss);
    this.#waiting.clear();
    this.emit("close");
  }
}

function readError(body: xdr.XdrReader): LibvirtError {
  // The second value names the part of libvirt that has failed.
  const [number, , text] = [body.int(), body.int(), body.optionalString()];
  return new LibvirtError(text ?? `error ${number}`, number);
}
