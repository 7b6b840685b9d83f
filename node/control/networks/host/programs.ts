/** Runs the programs with which Sojourn changes this host's network: `ip`, `nft`, `dnsmasq` and `virsh`. */

import type { Obstacle } from "../../../../protocol/networks/records.ts";
import { type ProgramFailed, runProgram } from "../../../system/run.ts";
import { firewallGeneration, GENERATIONS } from "./kernel-news.ts";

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

export function hindered(reason: string, remedy: string): Hindered {
  return new Hindered({ reason, remedy });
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

/** The rules of each table that this process has loaded. They are in force while the firewall has that generation. */
const loaded = { generation: -1, tables: new Map<string, string>() };

/** Replaces a table of nftables, unless it is known to have these rules. Throws Hindered. */
export async function keepTable(name: string, rules: string): Promise<void> {
  const before = firewallGeneration();
  if (before !== loaded.generation) loaded.tables.clear();
  if (loaded.tables.get(name) === rules) return;
  await runTool("nft", ["-f", "-"], rules);
  loaded.tables.set(name, rules);
  // Do not read the generation again, or another program's change meanwhile would go unseen.
  loaded.generation = before === undefined ? -1 : (before + 1) % GENERATIONS;
}

/** Runs commands of `ip` one after the other, up to the first that fails. Throws Hindered. */
export async function ip(...commands: readonly string[]): Promise<void> {
  await runTool("ip", ["-batch", "-"], `${commands.join("\n")}\n`);
}
