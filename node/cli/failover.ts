/** `sojourn protect --failover`: automatic failover, which boots a VM on another host when its own is lost. */

import { type Command, InvalidArgumentError } from "commander";
import { toType } from "../../protocol/command-text.ts";
import { PATIENCE_MAX, timesOf } from "../../protocol/failover/claim.ts";
import type { DomainRow, Restart, Restarting } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { formatSize } from "../system/sizes.ts";
import { printable, UsageError } from "./output.ts";

export type RestartOptions = { failover?: boolean; witness?: string[]; patience?: number };

export function addRestartOptions(command: Command): Command {
  return command
    .option(
      "--failover",
      "automatic failover: boot the VM on another host when its own is lost; takes three hosts",
    )
    .option("--no-failover", "end failover; the replication goes on")
    .option(
      "--witness <host>",
      "with --failover: a host that votes, and needs no replica; name two or three for five voters",
      (host: string, hosts: string[] = []) => [...hosts, host],
    )
    .option(
      "--patience <factor>",
      `with --failover: 1 to ${PATIENCE_MAX}; multiplies the 12 s after which a host that is cut off suspends the VM, and the 30 s until another one boots it (default: 1)`,
      patience,
    );
}

function patience(text: string): number {
  const factor = /^\d+$/.test(text) ? Number(text) : 0;
  if (factor < 1 || factor > PATIENCE_MAX)
    throw new InvalidArgumentError(`a whole number from 1 to ${PATIENCE_MAX} is expected`);
  return factor;
}

/** Throws if `--witness` or `--patience` is given without `--failover`. */
export function checkRestartOptions({ failover, witness, patience: factor }: RestartOptions): void {
  if (failover !== true && (witness !== undefined || factor !== undefined))
    throw new UsageError("--witness and --patience need --failover");
}

export function changeRestart(
  client: ControlClient,
  domain: string,
  options: RestartOptions,
): Promise<Restarting> {
  if (!options.failover) return client.call("unguard", { domain });
  const { witness: witnesses, patience: factor } = options;
  return client.call("guard", {
    domain,
    ...(witnesses && { witnesses }),
    ...(factor && { patience: factor }),
  });
}

export function formatRestarting({ name, restart, notes = [] }: Restarting): string {
  const textOf = (lines: readonly string[]): string => lines.map((line) => `${printable(line)}\n`).join("");
  if (restart === undefined)
    return textOf([`${name} has no automatic failover, and runs without a lease`, ...notes]);
  const { voters, says, state, remedy } = restart;
  const seconds = timesOf(restart).suspendMs / 1000;
  const lines = [
    `${name} has automatic failover. ${voters.map(({ hostName }) => hostName).join(", ")} vote; ${says}${remedy === undefined ? "" : `; ${remedy}`}.`,
    ...(state === "no-copy" && remedy === undefined
      ? [`${toType`sojourn show ${name}`} says when a replica is ready.`]
      : []),
    `From now on ${name} runs only while its host reaches a majority of them: cut off, it is suspended after ${seconds} s.`,
    ...notes,
  ];
  return textOf(lines);
}

/** Returns the VM's state for `list` if its failover has a problem or is in progress; otherwise undefined. */
export function formatRestartState({ state, hostName, restart }: DomainRow): string | undefined {
  switch (restart?.state) {
    case "cut-off":
      return `${state}, cut off`;
    case "electing":
      return `${state}, ${restart.takesOver} takes over`;
    case "restarting":
      return "restarting";
    case "waits":
      return `waits for ${hostName}`;
    case "paused":
      return `${state}, failover paused`;
    case "gave-up":
      return `${state} too often`;
    default: {
      const { voters = [] } = restart ?? {};
      const answering = voters.filter(({ answers }) => answers !== false).length;
      return answering < voters.length
        ? `${state}, ${answering} of ${voters.length} voters answer`
        : undefined;
    }
  }
}

/** Returns the fields about automatic failover that `show` prints. */
export function restartFields(restart: Restart | undefined): [string, string | undefined][] {
  if (restart === undefined) return [];
  const {
    says,
    remedy,
    voters,
    leaseSeconds,
    patience: factor,
    problem,
    freeMemoryBytes,
    takesOver,
  } = restart;
  const room =
    freeMemoryBytes === undefined ? "" : `; ${takesOver} has ${formatSize(freeMemoryBytes)} of memory free`;
  const lease = leaseSeconds ? `${Math.round(leaseSeconds)} s left` : "none";
  return [
    ["failover", `${says}${room}${remedy === undefined ? "" : `; ${remedy}`}`],
    [
      "  voters",
      voters
        .map(({ hostName, answers }) => (answers === false ? `${hostName} (silent)` : hostName))
        .join(", "),
    ],
    ["  lease", leaseSeconds === undefined ? undefined : lease],
    ["  patience", factor === 1 ? undefined : `${factor}`],
    ["  PROBLEM", problem],
  ];
}
