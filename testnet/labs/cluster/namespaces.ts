/**
 * Gives each host of a cluster a network namespace, all connected to one bridge, and cuts the connection between any of
 * them, also in one direction only. Needs root and `ip`.
 *
 *   host ── veth ── bridge ── veth ── host
 *
 * A cut is silent, like a cable pulled behind a switch: the sender gets a wrong hardware address for the other host, so
 * its packets reach no host.
 */

import { execFile, execFileSync } from "node:child_process";
import { promisify } from "node:util";
import type { Place } from "../../harness/cluster.ts";

const SUBNET = "10.213.77";
/** A hardware address that belongs to no host. Packets that are sent to it get lost. */
const NOWHERE = "02:00:00:00:00:01";

/** A broken connection in one direction: packets from `from` to `to` are lost. */
export type Cut = { from: string; to: string };

export class Namespaces {
  readonly #prefix: string;
  readonly #names: readonly string[];
  readonly #onExit = (): void => this.stop();

  /** `prefix` must differ for the clusters of one process. */
  constructor(names: readonly string[], prefix = `sj${process.pid}`) {
    this.#prefix = prefix;
    this.#names = names;
  }

  get #hub(): string {
    return `${this.#prefix}-hub`;
  }

  start(): void {
    // Remove the namespaces when this process exits. This works also if a signal ends the process, because the
    // cluster's code turns signals into an exit.
    process.once("exit", this.#onExit);
    ip(["netns", "add", this.#hub]);
    inside(this.#hub, ["link add bridge type bridge", "link set bridge up"]);
    for (const [index, name] of this.#names.entries()) {
      const namespace = this.#of(name);
      ip(["netns", "add", namespace]);
      inside(this.#hub, [
        `link add p${index} type veth peer name eth0 netns ${namespace}`,
        `link set p${index} master bridge up`,
      ]);
      inside(namespace, [
        "link set lo up",
        `addr add ${this.#address(name)}/24 dev eth0`,
        "link set eth0 up",
      ]);
    }
  }

  place(name: string): Place {
    return { ip: this.#address(name), within: ["ip", "netns", "exec", this.#of(name)] };
  }

  /** Runs commands of `ip` inside the host's namespace, for example to give it another address. */
  change(name: string, commands: readonly string[]): void {
    inside(this.#of(name), commands);
  }

  /** Drops packets that are larger than `mtu`, without telling their sender. */
  narrow(mtu: number): void {
    for (const [index, name] of this.#names.entries()) {
      inside(this.#hub, [`link set p${index} mtu ${mtu}`]);
      // Send each packet by itself. A virtual card would otherwise hand over many at once, and no one could drop one.
      inside(this.#of(name), ["link set eth0 gso_max_segs 1"]);
    }
  }

  /**
   * Puts a slow modem between the host and the switch. It holds packets for up to `queueMs` before it drops one. The host
   * sends with CUBIC, as on most distributions.
   */
  slowUplink(name: string, { bitsPerSecond, queueMs }: { bitsPerSecond: number; queueMs: number }): void {
    const port = `p${this.#names.indexOf(name)}`;
    const [modem, near, far] = ["modem", "near", "far"].map((part) => `${port}-${part}`);
    inside(this.#hub, [
      `link add ${modem} up type bridge`,
      `link add ${near} type veth peer name ${far}`,
      `link set ${far} master bridge up`,
      ...[near, port].map((each) => `link set ${each} master ${modem} up`),
    ]);
    inside(this.#of(name), [`route replace ${SUBNET}.0/24 dev eth0 congctl cubic`]);
    // The kernel sends 64 KiB at once if round trips are as short as here. Those of a modem are longer.
    inside(this.#of(name), ["link set eth0 gso_max_segs 2"]);
    const queue = `tbf rate ${bitsPerSecond}bit burst 4k latency ${queueMs}ms`.split(" ");
    execFileSync("tc", ["-n", this.#hub, "qdisc", "add", "dev", near!, "root", ...queue]);
  }

  cut(cuts: readonly Cut[]): void {
    this.#changeRoutes(
      cuts,
      (address) => `neigh replace ${address} lladdr ${NOWHERE} dev eth0 nud permanent`,
    );
  }

  heal(cuts: readonly Cut[]): void {
    this.#changeRoutes(cuts, (address) => `neigh del ${address} dev eth0`);
  }

  /** Turns the switch off for this long. One process does both, so that a busy machine does not lengthen the outage. */
  async interrupt(ms: number): Promise<void> {
    const lines = `echo link set bridge down; sleep ${ms / 1000}; echo link set bridge up`;
    await promisify(execFile)("sh", ["-c", `(sleep 1; ${lines}) | ip -n ${this.#hub} -batch -`]);
  }

  stop(): void {
    process.off("exit", this.#onExit);
    for (const namespace of [...this.#names.map((name) => this.#of(name)), this.#hub]) {
      try {
        ip(["netns", "del", namespace]);
      } catch {
        // Ignore the error: the namespace was never created.
      }
    }
  }

  #changeRoutes(cuts: readonly Cut[], command: (address: string) => string): void {
    for (const name of this.#names) {
      const commands = cuts.filter(({ from }) => from === name).map(({ to }) => command(this.#address(to)));
      if (commands.length > 0) inside(this.#of(name), commands);
    }
  }

  #of(name: string): string {
    return `${this.#prefix}-${name}`;
  }

  #address(name: string): string {
    return `${SUBNET}.${this.#names.indexOf(name) + 1}`;
  }
}

function ip(args: readonly string[], input = ""): void {
  execFileSync("ip", args, { stdio: ["pipe", "ignore", "pipe"], input });
}

function inside(namespace: string, commands: readonly string[]): void {
  ip(["-n", namespace, "-batch", "-"], `${commands.join("\n")}\n`);
}
