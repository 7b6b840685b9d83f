/**
 * Speaks QMP with the QEMU of a libvirt VM. libvirt owns the QMP socket; it passes our commands on, and reports QEMU's
 * events. To `QmpClient` this looks like a socket, which closes when QEMU or libvirt ends:
 *
 *     QmpClient ──▶ {"execute": …, "id": "a1"} ──▶ DOMAIN_MONITOR_COMMAND, or DOMAIN_RESUME for `cont`
 *               ◀── {"return": …, "id": "a1"}  ◀──
 *               ◀── {"event": …}               ◀── DOMAIN_MONITOR_EVENT
 */

import { Duplex } from "node:stream";
import { messageOf } from "../../../protocol/errors.ts";
import { CommandOrder, type Request } from "./command-order.ts";
import { listenToDomain } from "./domain-events.ts";
import type { Libvirt } from "./libvirt.ts";
import { isRefusal, LibvirtError } from "./libvirt-error.ts";
import type { RpcConnection } from "./rpc-connection.ts";
import { domainArgument } from "./rpc-protocol.ts";
import { StatusFile } from "./status-file.ts";
import * as xdr from "./xdr.ts";

type Answer = { return?: unknown; error?: { class: string; desc: string } };

export class LibvirtMonitor extends Duplex {
  readonly #uuid: string;
  readonly #commands = new CommandOrder();
  #connection: RpcConnection | undefined;
  #status: StatusFile | undefined;

  /** `ready` resolves when libvirt accepts commands for this VM. The monitor connects before that, to save time. */
  constructor(uuid: string, { libvirt, ready }: { libvirt: Libvirt; ready?: Promise<unknown> | undefined }) {
    super({ decodeStrings: false });
    this.#uuid = uuid;
    this.#greet(libvirt, ready).catch((error: unknown) => this.#fail(error));
  }

  override _read(): void {
    // Nothing to do: replies are short, so they are pushed as they come, without backpressure.
  }

  /** `QmpClient` writes one whole line at a time, and only after the greeting. */
  override _write(line: string, _encoding: string, done: () => void): void {
    const { id, ...request } = JSON.parse(line) as Request & { id: string };
    this.#commands
      .run(request, async () => this.#send({ ...(await this.#answer(request)), id }))
      .catch((error: unknown) => this.#fail(error));
    done();
  }

  override _destroy(error: Error | null, done: (error?: Error | null) => void): void {
    this.#connection?.close();
    done(error);
  }

  /** Sends a QMP greeting, as QEMU would, once libvirt reports events and passes commands on. */
  async #greet(libvirt: Libvirt, ready: Promise<unknown> | undefined): Promise<void> {
    const connection = await libvirt.connect();
    if (this.destroyed) return connection.close();
    this.#connection = connection;
    connection.once("close", () => this.destroy());
    // Ignore events until the VM is ready: they may be those of its previous QEMU.
    let isReady = false;
    await listenToDomain(connection, this.#uuid, {
      onEvent: (event) => isReady && this.#send(event),
      onStopped: () => isReady && this.#fail(new LibvirtError("its QEMU has ended"), { isAbsent: true }),
    });
    await ready;
    isReady = true;
    this.#status = StatusFile.of(libvirt.socketFolder, this.#uuid);
    const { return: version } = await this.#passOn({ execute: "query-version" });
    this.#send({ QMP: { version } });
  }

  async #answer(request: Request): Promise<Answer> {
    // libvirt has sent `qmp_capabilities` to QEMU already.
    if (request.execute === "qmp_capabilities") return { return: {} };
    return request.execute === "cont" ? this.#resume(request) : this.#passOn(request);
  }

  /** Only libvirt's own resume brings the VM's macvtap devices up, and locks its disks with virtlockd or sanlock. */
  async #resume(request: Request): Promise<Answer> {
    try {
      await this.#connection!.call("DOMAIN_RESUME", domainArgument(this.#uuid));
      return { return: {} };
    } catch (error) {
      // The VM is running, asleep or off, not paused. Fall back to QEMU's `cont`, which handles all three.
      if (isRefusal(error, "operationInvalid", "noDomain")) return this.#passOn(request);
      if (!isRefusal(error)) throw error;
      return { error: { class: "GenericError", desc: `libvirt says: ${(error as LibvirtError).text}` } };
    }
  }

  async #passOn(request: Request): Promise<Answer> {
    await this.#status?.untilNoBackupBegins();
    const values = [domainArgument(this.#uuid), xdr.string(JSON.stringify(request)), xdr.int(0)];
    return JSON.parse((await this.#connection!.call("DOMAIN_MONITOR_COMMAND", ...values)).string());
  }

  /** `QmpClient` takes the code ENOENT to mean that the VM has no QEMU. */
  #fail(cause: unknown, { isAbsent = isRefusal(cause, "noDomain", "operationInvalid") } = {}): void {
    const text = cause instanceof LibvirtError ? cause.text : messageOf(cause);
    this.destroy(Object.assign(new Error(text, { cause }), { code: isAbsent ? "ENOENT" : "EIO" }));
  }

  #send(message: object): void {
    if (!this.destroyed) this.push(`${JSON.stringify(message)}\n`);
  }
}
