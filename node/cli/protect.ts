/** `sojourn protect`: keeps replicas of a running VM on other hosts. */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { BandwidthRule, Protected, Protection } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { namedHost } from "../contract/named-host.ts";
import { ApiError } from "../errors/control-errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import { bandwidth, duration, integer } from "./arguments.ts";
import { chosenHost } from "./chosen-host.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import {
  addRestartOptions,
  changeRestart,
  checkRestartOptions,
  formatRestarting,
  type RestartOptions,
} from "./failover.ts";
import { printable, UsageError } from "./output.ts";
import { formatProtection } from "./points.ts";
import { labelOption, onlyName, type SelectOptions } from "./selection.ts";
import { type Done, forSeveral } from "./several.ts";

type ProtectOptions = ApiOptions &
  SelectOptions &
  RestartOptions & {
    on?: string;
    auto?: boolean;
    off?: string;
    every?: number;
    bandwidth?: BandwidthRule[];
    keep?: number;
    quiesce?: boolean;
  };

export function addProtect(program: Command): void {
  const command = addApiCommand(program, "protect", {
    summary: "replicate a VM's disks to another host, in case its own host is lost",
    example: "sojourn protect web --on beta --every 1m\n  sojourn protect --all --auto",
  })
    .argument("[vm...]", "name or id")
    .addOption(labelOption())
    .option("--all", "all VMs of the cluster")
    .option("--on <host>", "the host that keeps the replica: name or id")
    .option("--auto", "choose that host, and say why")
    .option(
      "--every <duration>",
      "how often the replica gets a recovery point, from 10s (default: 1m)",
      duration,
    )
    .option(
      "--keep <n>",
      "how many recovery points that host keeps, each ready to start (default: 1)",
      integer({ min: 1 }),
    )
    .option("--quiesce", "freeze the guest's file systems for each recovery point; needs its guest agent")
    .option("--no-quiesce", "end that")
    .option(
      "--bandwidth <size>",
      "most bytes per second, as for `migrate --bandwidth`; or `unlimited`",
      bandwidth,
    )
    .option("--off <host>", "end this for one host, or for `all`; the replica stays as it is then");
  addRestartOptions(command)
    .addHelpText(
      "after",
      `
If the VM's host is lost, \`sojourn recover VM --adopt --reason TEXT\` on the other host runs the VM from there.
With --failover nobody has to type that.
\`sojourn points VM\` says how much would be lost. A second \`protect --on\` for the same host changes only the
options that it names.`,
    )
    .action(async (names: string[], options: ProtectOptions) => {
      const only = onlyName(names, options);
      checkOptions(only ?? "VM", options);
      if (only === undefined)
        return forSeveral(names, options, {
          past: "changed",
          atOnce: 1,
          run: (client, { id }) => changeAmongOthers(client, id, options),
        });
      const { result, text } = await withClient(options, (client) => change(client, only, options));
      printResult(options, result, () => text);
    });
}

/** With `--all --on HOST`, that host's own VMs are passed over, so that the command can succeed. */
async function changeAmongOthers(
  client: ControlClient,
  domain: string,
  options: ProtectOptions,
): Promise<Done> {
  const { all, on } = options;
  if (all && on !== undefined) {
    const { name, host, hostName } = await client.call("show", { domain });
    if (namedHost(await client.call("hosts", {}), on).host === host) {
      const other = toType`sojourn protect ${name} --auto`;
      return { text: `${printable(`${name} is on ${hostName} itself: ${other} chooses another host`)}\n` };
    }
  }
  return change(client, domain, options);
}

function checkOptions(domain: string, options: ProtectOptions): void {
  const { auto, off } = options;
  if (auto && (options.on ?? off) !== undefined)
    throw new UsageError("--auto cannot be combined with --on or --off");
  const on = options.on ?? auto;
  checkRestartOptions(options);
  if (options.failover !== undefined) {
    if (off !== undefined) throw new UsageError("--off cannot be combined with --failover or --no-failover");
    if (on === undefined && hasSchedule(options))
      throw new UsageError("--every, --bandwidth, --keep and --quiesce need --on HOST");
    return;
  }
  if ((on === undefined) === (off === undefined))
    throw new UsageError(
      `${toType`sojourn protect ${domain} --on HOST`} keeps a replica there; --auto chooses the host; --failover adds automatic failover`,
    );
  if (off !== undefined && hasSchedule(options))
    throw new UsageError("--off cannot be combined with --every, --keep, --quiesce or --bandwidth");
}

async function change(client: ControlClient, domain: string, typed: ProtectOptions): Promise<Done> {
  const options = typed.auto
    ? { ...typed, on: await chosenHost(client, { domain, purpose: "replica" }, typed) }
    : typed;
  const { on, off } = options;
  if (options.failover !== undefined) return restart(client, domain, options);
  const result =
    on === undefined
      ? await client.call("unprotect", { domain, ...(off !== "all" && { host: off! }) })
      : await protect(client, domain, on, options);
  return { result, text: formatProtected(result) };
}

function hasSchedule({ every, bandwidth, keep, quiesce }: ProtectOptions): boolean {
  return (every ?? bandwidth ?? keep ?? quiesce) !== undefined;
}

/** Begins a replication to the host, or changes the named options of its schedule. */
function protect(
  client: ControlClient,
  domain: string,
  host: string,
  { every, bandwidth, keep, quiesce, auto }: ProtectOptions,
): Promise<Protected> {
  return client.call("protect", {
    domain,
    host,
    // Without this, a daemon of version 0.6.0 resets the options that are absent.
    amends: true,
    ...(!auto && { isNamed: true }),
    ...(every !== undefined && { everyMs: every }),
    ...(bandwidth && { bandwidth }),
    ...(keep !== undefined && { keep }),
    ...(quiesce !== undefined && { quiesce }),
  });
}

/**
 * Handles `--failover` and `--no-failover`, which turn automatic failover on and off. With `--on`, it first starts
 * replication to that host.
 */
async function restart(client: ControlClient, domain: string, options: ProtectOptions): Promise<Done> {
  const { on } = options;
  const before = on === undefined ? undefined : await client.call("show", { domain });
  const { notes = [], protection = [] } = on === undefined ? {} : await protect(client, domain, on, options);
  const isNew = ({ host }: Protection): boolean => !before?.protection?.some((each) => each.host === host);
  const isChanged = hasSchedule(options) || protection.some(isNew);
  const changed = await changeRestart(client, domain, options).catch((cause: unknown) => {
    if (!isChanged) throw cause;
    const body = nodeErrorOf(cause).toBody();
    const message = [`${body.message}. The replication to ${on} was changed all the same`, ...notes].join(
      "; ",
    );
    throw new ApiError({ ...body, message }, { cause });
  });
  const result = notes.length === 0 ? changed : { ...changed, notes: [...notes, ...(changed.notes ?? [])] };
  return { result, text: formatRestarting(result) };
}

function formatProtected({ name, protection, notes = [] }: Protected): string {
  const lines = protection.map((copy) => `${name} is replicated to ${formatProtection(copy)}`);
  if (lines.length === 0) lines.push(`${name} is not replicated any more; what other hosts have stays there`);
  return [...lines, ...notes].map((line) => `${printable(line)}\n`).join("");
}
