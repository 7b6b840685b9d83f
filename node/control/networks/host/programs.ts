/** Runs the programs with which Sojourn changes this host's network: `ip`, `nft`, `dnsmasq` and `virsh`. */

import type { Obstacle } from "../../../../protocol/networks/records.ts";
import { type ProgramFailed, runProgram } from "../../../system/run.ts";

const TIMEOUT_MS = 20_000;
const PACKAGES: Readonly<Record<string, string>> = {
  ip: "iproute2",
  nft: "nftables",
  dnsmasq: "dnsmasq-base",
  virsh: "libvirt-clients",
};

/** Thrown when this host cannot set up a network or act as its gateway. */
export class Hindered extends Error {
  override readonly name = "Hindered";
  readonly obstacle: Obstacle;

  constructor(obstacle: Obstacle, options?: ErrorOptions) {
    super(obstacle.reason, options);
    this.obstacle = obstacle;
  }
}

/** Returns the program's output. Throws Hindered. */
export async function runTool(program: string, args: readonly string[], input = ""): Promise<string> {
  try {
    return await runProgram(program, args, { timeoutMs: TIMEOUT_MS, input, closesDescriptors: true });
  } catch (cause) {
    const { isMissing, message } = cause as ProgramFailed;
    if (isMissing) {
      const remedy = `install the package ${PACKAGES[program] ?? program}`;
      throw new Hindered({ reason: message, remedy }, { cause });
    }
    const [said = ""] = message.split("\n");
    const remedy = /not permitted|Permission denied/.test(said)
      ? "run the daemon as root"
      : "`sojourn doctor` checks what networks need";
    throw new Hindered({ reason: `${program} failed: ${said}`, remedy }, { cause });
  }
}

/** Runs commands of `ip` one after the other, up to the first that fails. Throws Hindered. */
export async function ip(...commands: readonly string[]): Promise<void> {
  await runTool("ip", ["-batch", "-"], `${commands.join("\n")}\n`);
}
