/** Runs the programs with which Sojourn changes this host's network: `ip`, `nft`, `dnsmasq` and `virsh`. */

import { execFile } from "node:child_process";
import { promisify } from "node:util";
import type { Obstacle } from "../../../../protocol/networks/records.ts";
import { withStandardStreamsOnly } from "../../../system/inherited-descriptors.ts";

const TIMEOUT_MS = 20_000;
const NOT_FOUND = 127;
const PACKAGES: Readonly<Record<string, string>> = {
  ip: "iproute2",
  nft: "nftables",
  dnsmasq: "dnsmasq-base",
  virsh: "libvirt-clients",
};

/** This host cannot have a network, or cannot be its gateway. */
export class Hindered extends Error {
  override readonly name = "Hindered";
  readonly obstacle: Obstacle;

  constructor(obstacle: Obstacle, options?: ErrorOptions) {
    super(obstacle.reason, options);
    this.obstacle = obstacle;
  }
}

/** Returns the program's output. Throws Hindered. */
export async function runProgram(program: string, args: readonly string[], input = ""): Promise<string> {
  const env = { ...process.env, PATH: `${process.env.PATH ?? "/usr/bin"}:/usr/sbin:/sbin`, LC_ALL: "C" };
  try {
    const running = promisify(execFile)(...withStandardStreamsOnly(program, args), {
      env,
      timeout: TIMEOUT_MS,
    });
    // A program may end without reading its input.
    running.child.stdin?.on("error", () => {}).end(input);
    return (await running).stdout;
  } catch (cause) {
    const { code, stderr = "", message } = cause as { code?: unknown; stderr?: string; message: string };
    if (code === NOT_FOUND) {
      const remedy = `install the package ${PACKAGES[program] ?? program}`;
      throw new Hindered({ reason: `${program} is not installed`, remedy }, { cause });
    }
    const [said = ""] = (stderr.trim() || message).split("\n");
    const remedy = /not permitted|Permission denied/.test(said)
      ? "run the daemon as root"
      : "`sojourn doctor` checks what networks need";
    throw new Hindered({ reason: `${program} failed: ${said}`, remedy }, { cause });
  }
}

/** Runs commands of `ip` one after the other, up to the first that fails. Throws Hindered. */
export async function ip(...commands: readonly string[]): Promise<void> {
  await runProgram("ip", ["-batch", "-"], `${commands.join("\n")}\n`);
}
