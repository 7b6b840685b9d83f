/**
 * A machine on the hosts' LAN that outlives their reboots, and keeps TCP connections to the guests. It is a QEMU without
 * a processor, whose user-mode network forwards a port of this machine to each guest's shell.
 */

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { connect, createServer, type Socket } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { freePorts } from "../../harness/free-ports.ts";
import { within } from "../../harness/waiting.ts";
import type { XenCluster } from "./xen-cluster.ts";
import { QEMU } from "./xen-host.ts";

export const GUEST_SUBNET = "192.168.78";
/** QEMU derives it from its address, which is the second of the subnet. */
const MAC = "52:55:c0:a8:4e:02";
const SHELL_PORT = 23;
const TRAFFIC_MS = 5000;
const ANSWER_TIMEOUT_MS = 240_000;

export class LanClient {
  readonly #qemu: ChildProcess;
  readonly #ports: ReadonlyMap<string, number>;

  private constructor(qemu: ChildProcess, ports: ReadonlyMap<string, number>) {
    this.#qemu = qemu;
    this.#ports = ports;
  }

  static async start({ folder, network }: XenCluster, addresses: readonly string[]): Promise<LanClient> {
    const ports = new Map(
      (await freePorts(addresses.length)).map((port, index) => [addresses[index]!, port]),
    );
    const forwards = [...ports].map(
      ([address, port]) => `hostfwd=tcp:127.0.0.1:${port}-${address}:${SHELL_PORT}`,
    );
    const path = join(folder, "client");
    const server = createServer().listen(path).unref();
    await once(server, "listening");
    const netdevs = [
      `user,id=user,net=${GUEST_SUBNET}.0/24,restrict=on,ipv6=off,${forwards.join()}`,
      `stream,id=lan,server=off,addr.type=unix,addr.path=${path}`,
      ...["user", "lan"].map((id) => `hubport,id=to-${id},hubid=0,netdev=${id}`),
    ];
    const machine = ["-name", "xen-client", "-machine", "none", "-nodefaults", "-display", "none"];
    const qemu = spawn(QEMU, [...machine, ...netdevs.flatMap((each) => ["-netdev", each])], {
      stdio: "ignore",
    });
    process.once("exit", () => qemu.kill("SIGKILL"));
    const [socket] = await within("the client joins the LAN", once(server, "connection"));
    server.close();
    network.addStation(socket, MAC);
    return new LanClient(qemu, ports);
  }

  connect(address: string): GuestShell {
    return new GuestShell(connect({ host: "127.0.0.1", port: this.#ports.get(address)! }));
  }

  stop(): void {
    this.#qemu.kill("SIGKILL");
  }
}

/** One TCP connection to a guest's shell. It carries data all the time, and never reconnects. */
export class GuestShell {
  readonly #socket: Socket;
  readonly #lines: AsyncIterator<string>;

  constructor(socket: Socket) {
    this.#socket = socket;
    this.#lines = createInterface({ input: socket })
      .on("error", () => {})
      [Symbol.asyncIterator]();
    const traffic = setInterval(() => socket.write("\n"), TRAFFIC_MS);
    socket.on("error", () => {}).on("close", () => clearInterval(traffic));
  }

  /** Types a command that prints nothing. */
  type(command: string): void {
    this.#socket.write(`${command}\n`);
  }

  /** Returns the command's output as one line. */
  async ask(command: string): Promise<string> {
    this.#socket.write(`echo $( { ${command}\n} 2>&1 </dev/null)\n`);
    const line = await within("the guest answers over TCP", this.#lines.next(), ANSWER_TIMEOUT_MS);
    if (line.done) throw new Error("the TCP connection to the guest has ended");
    return line.value;
  }

  close(): void {
    this.#socket.destroy();
  }
}
