/** The hosts' network: a bridge in a network namespace of its own, from which nothing leads out. */

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { promisify } from "node:util";

/** The last byte of this machine's address on the bridge. */
export const OUTER_NUMBER = 254;
const run = promisify(execFile);

export class Network {
  readonly #namespace: string;

  constructor(namespace: string) {
    this.#namespace = namespace;
  }

  address(number: number): string {
    return `10.9.0.${number}`;
  }

  /** Makes the network, with a tap device of each of these names. */
  async create(taps: readonly string[]): Promise<void> {
    await run("ip", ["netns", "add", this.#namespace]);
    const commands = [
      "link set lo up",
      "link add switch up type bridge",
      `address add ${this.address(OUTER_NUMBER)}/24 dev switch`,
      ...taps.flatMap((tap) => [`tuntap add ${tap} mode tap`, `link set ${tap} up master switch`]),
    ];
    for (const command of commands) await run("ip", ["-n", this.#namespace, ...command.split(" ")]);
  }

  async remove(): Promise<void> {
    if (existsSync(`/run/netns/${this.#namespace}`)) await run("ip", ["netns", "delete", this.#namespace]);
  }

  /** Returns the program and arguments that run a command in the network. */
  inside(command: readonly string[]): [string, string[]] {
    return ["nsenter", [`--net=/run/netns/${this.#namespace}`, ...command]];
  }
}
