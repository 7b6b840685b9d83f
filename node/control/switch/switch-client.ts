/** The control process's connection to the switch process. It finds one that runs, and starts one for a new link. */

import { Socket } from "node:net";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { untilAborted } from "../../../storage/queues.ts";
import {
  firstLine,
  HANDOVER_SOCKET,
  type Handover,
  type HandoverAnswer,
  type LinkEnd,
  type LinkReport,
  linePort,
  type NetworkOrder,
  ORDERS_SOCKET,
  ORDERS_VERSION,
  type SwitchSide,
} from "../../switch/orders.ts";
import { endSwitch, killSwitch, launchSwitch, switchFolder } from "../../switch/switch-folder.ts";
import { connectUnix } from "../../system/connect-unix.ts";
import { descriptorCalls, descriptorOf } from "../../system/descriptors.ts";
import type { Log } from "../../system/log.ts";
import { Rpc } from "../../system/rpc.ts";
import { makeRunFolder } from "../../system/run-folder.ts";
import { setUnsentMax } from "../../transport/socket-options.ts";
import { sendSteadily } from "../../transport/steady-sending.ts";
import { closeTap, makeTap } from "./taps.ts";

const CONNECT_EVERY_MS = 20;
const START_MS = 20_000;
/** The switch process reports every second. One that has missed this many reports hangs, and is replaced. */
const MISSED_REPORTS_MAX = 15;
/** A link's kernel send buffer. Excess frames queue in the switch, which can drop them or send MAC updates first. */
const UNSENT_BYTES_MAX = 32 << 10;

export type SwitchClientDeps = {
  dataDir: string;
  log: Log;
  /** Called every second, and after each change of a link's state. */
  onLinks(): void;
  onEnd(end: LinkEnd): void;
};

type Session = { socket: Socket; side: ReturnType<typeof sideOf> };

export class SwitchClient {
  readonly #deps: SwitchClientDeps;
  #session: Session | undefined;
  #finding: Promise<void> | undefined;
  #starting: Promise<void> | undefined;
  #orders: readonly NetworkOrder[] | undefined;
  #links: readonly LinkReport[] = [];
  #isClosed = false;

  constructor(deps: SwitchClientDeps) {
    this.#deps = deps;
  }

  /** The connected links, from the switch's latest report. */
  get links(): readonly LinkReport[] {
    return this.#links;
  }

  /**
   * Sends the configuration to the switch process, and resolves when it is applied. The write happens before this
   * returns. If no process runs, none is started: the next one gets the configuration at startup.
   */
  async order(networks: readonly NetworkOrder[]): Promise<void> {
    this.#orders = networks;
    if (this.#session === undefined) await this.find();
    // Ignore the error: if the process has exited, it has no links left to configure.
    await this.#session?.side.set(this.#orders).catch(() => undefined);
  }

  /** Looks once for the switch process of an earlier daemon. */
  find(): Promise<void> {
    this.#finding ??= this.#connect();
    return this.#finding;
  }

  /** Starts the switch process unless it runs. Rejects with the reason why it does not start. */
  async start(): Promise<void> {
    await this.find();
    if (this.#session !== undefined) return;
    if (this.#orders?.length === 0) throw new Error("this host is in no network");
    this.#starting ??= this.#launch().finally(() => {
      this.#starting = undefined;
    });
    await this.#starting;
  }

  /**
   * Makes a link of a connection, and resolves when the other host has proved that it has the key. Nothing must have been
   * read from `socket`. It is destroyed in any case: the switch process keeps a copy.
   */
  async handOver(handover: Handover, socket: Socket): Promise<void> {
    socket.on("error", () => undefined);
    try {
      await this.start();
      socket.setNoDelay(true);
      setUnsentMax(socket, UNSENT_BYTES_MAX);
      sendSteadily(socket);
      const connection = this.#pass(await makeTap(handover.bridge), socket);
      socket.destroy();
      connection.on("error", () => undefined).write(`${JSON.stringify(handover)}\n`);
      const answer = (await firstLine(connection).finally(() => connection.destroy())) as HandoverAnswer;
      if (answer.error !== undefined) throw new Error(answer.error);
      // The notice of the new link comes on another connection, and may be late.
      const session = this.#session;
      if (session !== undefined) this.#setLinks(await session.side.links());
    } finally {
      socket.destroy();
    }
  }

  /** Ends the switch process, if there is one. */
  async end(): Promise<void> {
    await this.find();
    await this.#starting?.catch(() => undefined);
    if (this.#session === undefined) return;
    this.#disconnect();
    await endSwitch(this.#deps.dataDir);
  }

  /** Closes the connection. The switch process goes on carrying frames. */
  close(): void {
    this.#isClosed = true;
    this.#disconnect();
  }

  get #folder(): string {
    return switchFolder(this.#deps.dataDir);
  }

  /** Sends both descriptors to the switch process, and closes the tap's here. Returns the connection. */
  #pass(tapFd: number, socket: Socket): Socket {
    try {
      const calls = descriptorCalls();
      const fd = calls?.connectTo(join(this.#folder, HANDOVER_SOCKET));
      if (calls === undefined || fd === undefined) throw new Error("the switch process does not answer");
      const connection = new Socket({ fd, readable: true, writable: true });
      try {
        for (const passed of [tapFd, descriptorOf(socket)]) calls.send(fd, Uint8Array.of(0), passed);
      } catch (error) {
        connection.destroy();
        throw error;
      }
      return connection;
    } finally {
      closeTap(tapFd);
    }
  }

  async #launch(): Promise<void> {
    makeRunFolder(this.#folder);
    let failure: string | undefined;
    void launchSwitch(this.#folder, this.#deps.dataDir).then((reason) => {
      failure = reason;
    });
    const late = AbortSignal.timeout(START_MS);
    while (this.#session === undefined) {
      if (failure !== undefined || late.aborted || this.#isClosed)
        throw new Error(`the switch process does not start: ${failure ?? "it does not answer"}`);
      await pause(CONNECT_EVERY_MS);
      await this.#connect();
    }
    await untilAborted(this.order(this.#orders ?? []), late);
  }

  /** Sets `#session` if a switch process of this version answers. Never rejects. */
  async #connect(): Promise<void> {
    const socket = await connectUnix(join(this.#folder, ORDERS_SOCKET)).catch(() => undefined);
    if (socket === undefined) return;
    const rpc = new Rpc(linePort(socket), {});
    const session = { socket, side: sideOf(rpc) };
    this.#watch(socket);
    try {
      if ((await session.side.version()) !== ORDERS_VERSION) {
        this.#deps.log.info("the switch process is of another version: it is replaced");
        await endSwitch(this.#deps.dataDir);
      }
      const links = await session.side.links();
      if (this.#isClosed) return void socket.destroy();
      this.#session = session;
      rpc.onNotice<LinkReport[]>("links", (reports) => this.#session === session && this.#setLinks(reports));
      rpc.onNotice<LinkEnd>("ended", (end) => this.#deps.onEnd(end));
      socket.once("close", () => this.#session === session && this.#lost());
      this.#setLinks(links);
    } catch {
      // The process has ended. The next link starts another one.
      socket.destroy();
    }
  }

  /** Kills a hung switch process. Counts timer ticks, not elapsed time, since this process may have been paused. */
  #watch(socket: Socket): void {
    let missed = 0;
    const timer = setInterval(() => {
      missed += 1;
      if (missed === MISSED_REPORTS_MAX) killSwitch(this.#folder);
    }, 1_000).unref();
    socket.once("close", () => clearInterval(timer));
    socket.on("data", () => {
      missed = 0;
    });
  }

  #lost(): void {
    this.#deps.log.error("the switch process has exited: the network links are set up again");
    for (const { network, peer } of this.#links)
      this.#deps.onEnd({ network, peer, reason: "the switch process has ended" });
    this.#disconnect();
  }

  #disconnect(): void {
    this.#session?.socket.destroy();
    this.#session = undefined;
    this.#setLinks([]);
  }

  #setLinks(links: readonly LinkReport[]): void {
    this.#links = links;
    if (!this.#isClosed) this.#deps.onLinks();
  }
}

function sideOf(rpc: Rpc) {
  return rpc.remote<SwitchSide>();
}
