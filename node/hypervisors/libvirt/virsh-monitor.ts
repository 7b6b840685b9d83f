/**
 * Speaks QMP with the QEMU of a libvirt domain. libvirt has the QMP socket, and `virsh` passes commands on to it and
 * tells its events. To `QmpClient` this looks like a socket:
 *
 *     QmpClient ──▶ {"execute": …, "id": "a1"} ──▶ virsh: qemu-monitor-command DOMAIN '…'    one after the other
 *               ◀── {"return": …, "id": "a1"}  ◀──
 *               ◀── {"event": …}               ◀── virsh: qemu-monitor-event DOMAIN --loop
 */

import { randomBytes } from "node:crypto";
import { createInterface } from "node:readline";
import { Duplex } from "node:stream";
import { setTimeout as pause } from "node:timers/promises";
import { isNoDomain, type Virsh } from "./virsh.ts";

/** Each command is followed by `pwd`, which prints this line. It marks the end of the command's output. */
const END = "/";
const PROMPT = /^(?:virsh # )+/;
/** `#awaitEvents` waits this long for its test event, and then causes another one. */
const EVENT_MS = 100;
/** After a guest has powered off, this is the interval for checking whether its QEMU has ended too. */
const LIFE_POLL_MS = 100;

type Reply = { json: string | undefined; words: string };

export class VirshMonitor extends Duplex {
  readonly #domain: string;
  readonly #commands: ReturnType<Virsh["open"]>;
  readonly #events: ReturnType<Virsh["open"]>;
  readonly #replies: ((reply: Reply) => void)[] = [];
  readonly #jobs = new Set<string>();
  /** Resolves when `virsh` reports events. Undefined until a command needs that. */
  #hearing: Promise<void> | undefined;
  #unread = "";

  /**
   * `ready`: resolves when libvirt accepts commands for this domain. The two `virsh` processes are started before that,
   * because starting them takes longer than any command.
   */
  constructor(domain: string, { virsh, ready }: { virsh: Virsh; ready?: Promise<unknown> | undefined }) {
    super({ decodeStrings: false });
    this.#domain = domain;
    this.#commands = virsh.open();
    this.#events = virsh.open();
    this.#readReplies();
    this.#readEvents();
    void this.#greet(ready).catch((error: Error) => this.destroy(error));
  }

  override _read(): void {
    // Nothing to do: replies are short, so they are pushed as they come, without backpressure.
  }

  override _write(chunk: Buffer | string, _encoding: string, done: (error?: Error | null) => void): void {
    this.#unread += String(chunk);
    const lines = this.#unread.split("\n");
    this.#unread = lines.pop() ?? "";
    for (const line of lines) void this.#pass(line);
    done();
  }

  override _destroy(error: Error | null, done: (error?: Error | null) => void): void {
    this.#commands.end();
    this.#events.end();
    for (const reply of this.#replies.splice(0)) reply({ json: undefined, words: "the connection ended" });
    done(error);
  }

  /** Emits a QMP greeting, as QEMU would, once libvirt passes commands on to QEMU. */
  async #greet(ready: Promise<unknown> | undefined): Promise<void> {
    await ready;
    this.#events.input.write(`qemu-monitor-event ${this.#domain} --loop\n`);
    const version = await this.#ask({ execute: "query-version" });
    this.#tell({ QMP: { version } });
  }

  /**
   * Resolves when `virsh` has begun to report events. `virsh` does not announce that, so this method causes harmless events
   * until one arrives, by letting QEMU copy one empty disk to another.
   */
  async #awaitEvents(): Promise<void> {
    const name = `sojourn-${randomBytes(4).toString("hex")}`;
    const nodes = [`${name}-a`, `${name}-b`];
    for (const node of nodes) {
      const options = { driver: "null-co", "node-name": node, size: 512 };
      await this.#ask({ execute: "blockdev-add", arguments: options });
    }
    this.#jobs.add(name);
    while (this.#jobs.has(name) && !this.destroyed) {
      const copy = { "job-id": name, device: nodes[0], target: nodes[1], sync: "full" };
      await this.#ask({ execute: "blockdev-backup", arguments: copy });
      for (let ms = 0; ms < EVENT_MS && this.#jobs.has(name); ms += 2) await pause(2);
    }
    for (const node of nodes) {
      await this.#ask({ execute: "blockdev-del", arguments: { "node-name": node } });
    }
  }

  /** Runs one command of ours. Rejects if QEMU refuses it, or if the domain is gone. */
  async #ask(request: object): Promise<unknown> {
    const { return: result, error } = JSON.parse(await this.#run(JSON.stringify(request)));
    if (error !== undefined) throw new Error(error.desc);
    return result;
  }

  async #pass(line: string): Promise<void> {
    const { id, ...request } = JSON.parse(line) as { id: string; execute: string };
    // Answer `qmp_capabilities` here, because libvirt has already sent it to QEMU.
    if (request.execute === "qmp_capabilities") return this.#tell({ return: {}, id });
    try {
      // Before `migrate`, wait until `virsh` reports events: we learn the migration's progress only from them.
      if (request.execute === "migrate") await (this.#hearing ??= this.#awaitEvents());
      const answer = JSON.parse(await this.#run(JSON.stringify(request)));
      this.#tell({ ...answer, id });
    } catch (error) {
      this.destroy(error as Error);
    }
  }

  /** Sends a command through `virsh` and returns QEMU's answer. Rejects with the code ENOENT if there is no QEMU. */
  async #run(json: string): Promise<string> {
    const reply = await new Promise<Reply>((resolve) => {
      if (this.destroyed) return resolve({ json: undefined, words: "the connection has ended" });
      this.#replies.push(resolve);
      this.#commands.input.write(`qemu-monitor-command ${this.#domain} ${quoted(json)}\npwd\n`);
    });
    if (reply.json !== undefined) return reply.json;
    const code = isNoDomain(reply.words) ? "ENOENT" : "EIO";
    throw Object.assign(new Error(`virsh: ${reply.words}`), { code });
  }

  #readReplies(): void {
    let reply: Reply = { json: undefined, words: "" };
    const lines = createInterface({ input: this.#commands.output });
    lines.on("line", (text) => {
      const line = text.replace(PROMPT, "");
      if (line.startsWith('{"')) reply.json = line;
      else if (line.startsWith("error: ")) reply.words += line.slice("error: ".length);
      else if (line === END) {
        const done = reply;
        reply = { json: undefined, words: "" };
        this.#replies.shift()?.(done);
      }
    });
    lines.on("close", () => this.destroy());
  }

  #readEvents(): void {
    const lines = createInterface({ input: this.#events.output });
    lines.on("line", (text) => {
      const line = text.replace(PROMPT, "");
      if (line.startsWith("error: ")) this.destroy(new Error(`virsh: ${line}`));
      const [, event, seconds, microseconds, data = "{}"] =
        /^event (\S+) at (\d+)\.(\d+) for domain '.*?': (\{.*)?/.exec(line) ?? [];
      if (event === undefined) return;
      const details = JSON.parse(data) as Record<string, unknown>;
      if (this.#jobs.delete(String(details.id))) return;
      const timestamp = { seconds: Number(seconds), microseconds: Number(microseconds) };
      this.#tell({ event, data: details, timestamp });
      if (event === "SHUTDOWN") void this.#awaitEnd();
    });
    lines.on("close", () => this.destroy());
  }

  /** Polls until libvirt has ended the QEMU of a guest that has powered off, and then closes this connection. */
  async #awaitEnd(): Promise<void> {
    while (!this.destroyed) {
      await this.#ask({ execute: "query-status" }).catch((error: Error) => this.destroy(error));
      await pause(LIFE_POLL_MS);
    }
  }

  #tell(message: object): void {
    if (!this.destroyed) this.push(`${JSON.stringify(message)}\n`);
  }
}

/** Quotes an argument for `virsh`, which parses quotes as a shell does. */
function quoted(text: string): string {
  return `'${text.replaceAll("'", `'\\''`)}'`;
}
