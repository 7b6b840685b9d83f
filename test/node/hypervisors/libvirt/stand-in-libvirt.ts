/**
 * A server that speaks libvirt's RPC protocol on a unix socket, for tests on machines without libvirt.
 * real-libvirt.test.ts checks the same client against a real one.
 */

import { mkdirSync, rmSync } from "node:fs";
import { createServer, type Server, type Socket } from "node:net";
import { join } from "node:path";
import { LibvirtError } from "../../../../node/hypervisors/libvirt/libvirt-error.ts";
import {
  type DomainRef,
  encodeMessage,
  MESSAGE_TYPE,
  type Message,
  MessageSplitter,
  type Procedure,
  readDomainRef,
  STATUS,
} from "../../../../node/hypervisors/libvirt/rpc-protocol.ts";
import * as xdr from "../../../../node/hypervisors/libvirt/xdr.ts";

/** Returns the result's values. A LibvirtError is sent as libvirt's error; one without a number closes the connection. */
export type Handler = (values: xdr.XdrReader) => readonly Buffer[] | Promise<readonly Buffer[]>;

export class StandInLibvirt {
  readonly handlers: Partial<Record<Procedure, Handler>> = {
    AUTH_LIST: () => [xdr.int(1), xdr.int(0)],
    CONNECT_OPEN: () => [],
    CONNECT_CLOSE: () => [],
    CONNECT_DOMAIN_EVENT_CALLBACK_REGISTER_ANY: () => [xdr.int(1)],
  };
  readonly calls: Procedure[] = [];
  /** While true, the server answers nothing, as a stopped process. */
  isHung = false;
  readonly #path: string;
  /** Each connection, with the UUID of the domain whose events it gets. */
  readonly #clients = new Map<Socket, string | undefined>();
  #server: Server | undefined;

  constructor(socketFolder: string, socketName = "libvirt-sock") {
    mkdirSync(socketFolder, { recursive: true });
    this.#path = join(socketFolder, socketName);
    this.start();
  }

  start(): void {
    rmSync(this.#path, { force: true });
    this.#server = createServer((socket) => this.#serve(socket))
      .listen(this.#path)
      .unref();
  }

  stop(): void {
    this.#server?.close();
    for (const socket of this.#clients.keys()) socket.destroy();
  }

  /** Sends an event of the domain's QEMU. */
  emit(domain: DomainRef, event: string, data?: object): void {
    const time = [hyper(1797957344), xdr.int(187197)];
    const details = xdr.optionalString(data && JSON.stringify(data));
    this.#broadcast("DOMAIN_MONITOR_EVENT", domain, [xdr.string(event), ...time, details]);
  }

  /** Says that the domain's QEMU has ended. */
  emitStopped(domain: DomainRef): void {
    this.#broadcast("DOMAIN_EVENT_CALLBACK_LIFECYCLE", domain, [xdr.int(5), xdr.int(0)]);
  }

  #broadcast(procedure: Procedure, domain: DomainRef, values: readonly Buffer[]): void {
    const header = { procedure, type: MESSAGE_TYPE.event, serial: 0, status: STATUS.ok };
    const message = encodeMessage(header, [xdr.int(1), domainRef(domain), ...values]);
    for (const [socket, uuid] of this.#clients) if (uuid === domain.uuid) socket.write(message);
  }

  #serve(socket: Socket): void {
    const splitter = new MessageSplitter();
    this.#clients.set(socket.unref(), undefined);
    socket.on("error", () => undefined).on("close", () => this.#clients.delete(socket));
    socket.on("data", (chunk: Buffer) => {
      for (const message of splitter.push(chunk)) void this.#answer(socket, message);
    });
  }

  async #answer(socket: Socket, message: Message): Promise<void> {
    const procedure = message.procedure!;
    const reply = (status: number, values: readonly Buffer[]): void =>
      void socket.write(
        encodeMessage({ procedure, type: MESSAGE_TYPE.reply, serial: message.serial, status }, values),
      );
    if (this.isHung) return;
    this.calls.push(procedure);
    if (procedure === "KEEPALIVE_PING")
      return void socket.write(encodeMessage({ ...message, procedure: "KEEPALIVE_PONG" }, []));
    if (procedure === "CONNECT_DOMAIN_MONITOR_EVENT_REGISTER") {
      this.#clients.set(socket, message.body.boolean() ? readDomainRef(message.body).uuid : undefined);
      return reply(STATUS.ok, [xdr.int(1)]);
    }
    try {
      const handler = this.handlers[procedure];
      if (handler === undefined) throw new Error(`the stand-in has no answer to ${procedure}`);
      reply(STATUS.ok, await handler(message.body));
      if (procedure === "CONNECT_CLOSE") socket.end();
    } catch (error) {
      if (!(error instanceof LibvirtError)) throw error;
      if (error.number === undefined) socket.destroy();
      else reply(STATUS.error, [xdr.int(error.number), xdr.int(0), xdr.optionalString(error.text)]);
    }
  }
}

export function domainRef({ name, uuid, id }: DomainRef): Buffer {
  return Buffer.concat([xdr.string(name), xdr.uuid(uuid), xdr.int(id)]);
}

export function hyper(value: number): Buffer {
  const bytes = Buffer.alloc(8);
  bytes.writeBigInt64BE(BigInt(value));
  return bytes;
}
