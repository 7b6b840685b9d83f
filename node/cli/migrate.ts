/**
 * `sojourn migrate`: moves a VM to another host, shows the progress, and at the end prints how long it took and how
 * much it sent.
 */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { Api, BandwidthRule, DomainRow, HopReport } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { namedHost } from "../contract/named-host.ts";
import { replicationNotes } from "../contract/replication-notes.ts";
import { lateEditNote } from "../contract/report-notes.ts";
import { formatSize } from "../system/sizes.ts";
import { bandwidth, duration, integer } from "./arguments.ts";
import { type BusyCliOptions, busyParamsOf, withBusyOptions } from "./busy-options.ts";
import { chosenHost } from "./chosen-host.ts";
import { type ApiOptions, addApiCommand, callAnywhere, printResult, withClient } from "./command.ts";
import { formatCount, formatDuration, formatExpected, formatOrdinal, formatPercent } from "./format.ts";
import { EXIT_INTERRUPTED } from "./interrupted.ts";
import { checkBeforeMigration } from "./migrate-check.ts";
import { formatFields, printable, UsageError } from "./output.ts";
import { differenceLines } from "./plan.ts";
import { type ProgressPrinter, progressPrinter } from "./progress.ts";
import { labelOption, onlyName, type Selected, type SelectOptions } from "./selection.ts";
import { type Done, forSeveral } from "./several.ts";

type MigrateCliOptions = ApiOptions &
  SelectOptions &
  BusyCliOptions & {
    to?: string;
    auto?: boolean;
    check?: boolean;
    detach?: boolean;
    first?: boolean;
    iterations?: number;
    hotSends?: number;
    slowWrites?: number;
    bandwidth?: BandwidthRule[];
    within?: number;
    dropPoints?: boolean;
    forceCpu?: boolean;
  };

export function addMigrate(program: Command): void {
  const command = addApiCommand(program, "migrate", {
    summary: "live-migrate a VM with its disks to another host; a VM that is off moves too, and stays off",
    example: "sojourn migrate web beta",
  });
  withBusyOptions(command)
    .usage("[options] [vm...] [host]")
    .argument("[vm]", "name or id")
    .argument("[host]", "name or id")
    .allowExcessArguments()
    .option(
      "--bandwidth <size>",
      "most bytes per second that the migration may send, such as 12MB; 5MiB@8-18,50MiB is 5 MiB from 8 to 18 o'clock, and 50 MiB at other times",
      bandwidth,
    )
    .option("--check", "check and mend both sides first; stay if damaged")
    .option("--detach", "return once the migration has begun or is queued")
    .option(
      "--within <duration>",
      "finish within this time, such as 2h; sends the disk no faster, and slows the VM's writes if it is late",
      duration,
    )
    .option("--first", "put it at the head of the queue, also if it waits")
    .option(
      "--drop-points",
      "give up the destination's older recovery points, and its newest if there is no space for it",
    )
    .option(
      "--slow-writes <percent>",
      "slow the VM's writes by at most this much (0 to 95), if they are faster than the network",
      integer({ min: 0, max: 95 }),
    )
    .option("--iterations <n>", "most pre-copy iterations before the memory is copied", integer({ min: 1 }))
    .option(
      "--hot-sends <n>",
      "most sends of a block before it waits for post-copy",
      integer({ min: 1, max: 1000 }),
    )
    .option("--to <host>", "the same as the last argument")
    .addOption(labelOption())
    .option("--auto", "choose the host, and say why")
    .option("--force-cpu", "Xen: ignore missing CPU features; the guest may crash")
    .option("--live", "accepted and ignored: every migration is live")
    .addHelpText(
      "after",
      `
Exit codes (with several VMs, the highest):
  0  done
  1  failed, the VM is safe at the source
  2  usage
  3  failed, the VM is safe at the destination
  4  undecided, run recover
A host runs at most \`migration.atOnceMax\` migrations at a time; further ones wait, also across a restart of the daemon.
Ctrl-C detaches: the migration goes on. The VM may be on any host that lets this one command it (see \`sojourn allow\`).`,
    )
    .action(() => {
      const options = command.opts<MigrateCliOptions>();
      if (options.auto) return migrateToChosen(command.args, options);
      const { names, to } = splitArguments(command.args, options);
      const domain = onlyName(names, options);
      if (to === undefined)
        throw new UsageError(
          `to which host? ${toType`sojourn plan ${domain ?? "VM"}`} lists them, with what each would cost`,
        );
      if (domain === undefined) return migrateSeveral(names, to, options);
      return withClient(options, (client) => migrate(client, { domain, to, options }));
    });
}

/** The last argument is the destination, unless it is the only VM, or `--to` names another host. */
function splitArguments(
  words: readonly string[],
  { to, label }: MigrateCliOptions,
): { names: readonly string[]; to: string | undefined } {
  const last = words.length > 1 || label !== undefined ? words.at(-1) : undefined;
  return last !== undefined && last === (to ?? last)
    ? { names: words.slice(0, -1), to: last }
    : { names: words, to };
}

async function migrateToChosen(names: readonly string[], options: MigrateCliOptions): Promise<void> {
  const hosts = await withClient(options, (client) => client.call("hosts", {}));
  if (
    options.to !== undefined ||
    (names.length > 1 && hosts.some(({ hostName }) => hostName === names.at(-1)))
  )
    throw new UsageError("--auto chooses the host: name none");
  const wishFor = async (client: ControlClient, domain: string): Promise<Wish> => {
    return { domain, to: await chosenHost(client, { domain, purpose: "migration" }, options), options };
  };
  const only = onlyName(names, options);
  if (only !== undefined)
    return withClient(options, async (client) => migrate(client, await wishFor(client, only)));
  await forSeveral(names, options, {
    past: options.detach ? "on the way or arrived" : "arrived",
    // Each choice has to see the moves before it.
    atOnce: 1,
    run: async (client, vm) => migrateAmongOthers(client, vm, await wishFor(client, vm.id)),
  });
}

/** So many migrations are requested at a time. Each VM's host queues those that exceed its own limit. */
const REQUESTED_MAX = 8;

async function migrateSeveral(
  names: readonly string[],
  to: string,
  options: MigrateCliOptions,
): Promise<void> {
  const members = await withClient(options, (client) => client.call("members", {}));
  const last = names.at(-1);
  if (options.to !== undefined && members.some(({ host, hostName }) => last === host || last === hostName))
    throw new UsageError(`two destinations were given, ${last} and ${to}: name one host`);
  const destination = namedHost(
    members.filter(({ state }) => state !== "revoked"),
    to,
  );
  await forSeveral(names, options, {
    past: options.detach ? "on the way or arrived" : "arrived",
    atOnce: options.check ? 1 : REQUESTED_MAX,
    run: (client, vm) => migrateAmongOthers(client, vm, { domain: vm.id, to, options }),
    isDone: (row) => (row.host === destination.host && isSettled(row) ? `is on ${to} already` : undefined),
  });
}

function isSettled({ state, migration }: DomainRow): boolean {
  return migration === undefined && !["undecided", "incoming", "unknown"].includes(state);
}

/** A VM that is there already counts as arrived, so that the command can be repeated. Throws any other `cause`. */
async function unlessThere(client: ControlClient, { domain, to }: Wish, cause: unknown): Promise<Done> {
  if ((cause as { code?: string }).code !== "MIGRATION_TO_SELF") throw cause;
  const row = await client.call("show", { domain });
  if (!isSettled(row)) throw cause;
  const result = { domain: row.id, name: row.name, to: row.hostName, wasThere: true };
  return { result, text: `${printable(`${row.name} is on ${to} already`)}\n` };
}

async function migrateAmongOthers(client: ControlClient, { name }: Selected, wish: Wish): Promise<Done> {
  const { to, options } = wish;
  await checkIfAsked(client, wish);
  for (const line of await warningsOf(client, wish))
    process.stderr.write(`${printable(`${name}: ${line}`)}\n`);
  // Several migrations cannot rewrite one line, so print as into a log.
  const printer = progressPrinter({ write: process.stderr.write.bind(process.stderr) }, `${name} to ${to}`);
  const detach = new AbortController();
  try {
    const result = await callAnywhere(client, "migrate", paramsOf(wish), {
      signal: detach.signal,
      onEvent(progress) {
        if (options.detach) detach.abort();
        else if (!options.json) printer.update(progress);
      },
    });
    return { result, text: formatReport(result) };
  } catch (cause) {
    if (detach.signal.aborted) return { text: `${printable(`the migration of ${name} to ${to} goes on`)}\n` };
    return unlessThere(client, wish, cause);
  }
}

async function checkIfAsked(client: ControlClient, { domain, to, options }: Wish): Promise<void> {
  if (options.check) await checkBeforeMigration(client, { domain, to }, options);
}

async function warningsOf(
  client: ControlClient,
  { domain, to, options }: Wish,
  how: { signal?: AbortSignal } = {},
): Promise<string[]> {
  // Ignore a failure of this call: the migration itself meets the same problem, and reports it.
  const differences = await client
    .call("differences", { domain, to, ...(options.forceCpu && { forceCpu: true }) }, how)
    .catch(() => []);
  return differenceLines(to, differences);
}

type Wish = { domain: string; to: string; options: MigrateCliOptions };

async function migrate(client: ControlClient, { domain, to, options }: Wish): Promise<void> {
  await checkIfAsked(client, { domain, to, options });
  const printer = printerFor(`${domain} to ${to}`, options);
  const leave = new AbortController();
  let place: number | undefined;
  // Keep these listeners after the first signal. Otherwise a second Ctrl-C would end this command before it prints the
  // outcome of the first.
  process.on("SIGINT", () => leave.abort("interrupted"));
  process.on("SIGTERM", () => leave.abort("interrupted"));
  try {
    const warnings = await warningsOf(client, { domain, to, options }, { signal: leave.signal });
    if (leave.signal.aborted) {
      process.stderr.write("interrupted: no migration has begun\n");
      process.exitCode = EXIT_INTERRUPTED;
      return;
    }
    for (const line of warnings) process.stderr.write(`${printable(line)}\n`);
    const report = await callAnywhere(client, "migrate", paramsOf({ domain, to, options }), {
      signal: leave.signal,
      onEvent(progress) {
        printer.update(progress);
        place = progress.place;
        if (options.detach) leave.abort("detached");
      },
    });
    printer.end();
    printResult(options, report, formatReport);
  } catch (cause) {
    printer.end();
    if (!leave.signal.aborted) {
      const { result, text } = await unlessThere(client, { domain, to, options }, cause);
      return printResult(options, result, () => text);
    }
    const how = place === undefined ? "goes on" : `waits for its turn, as the ${formatOrdinal(place)}`;
    process.stderr.write(
      `detached: the migration of ${printable(domain)} to ${printable(to)} ${how}.\n` +
        `Watch it with \`sojourn list\`, cancel it with ${toType`sojourn cancel ${domain}`}.\n`,
    );
    process.exitCode = leave.signal.reason === "interrupted" ? EXIT_INTERRUPTED : 0;
  }
}

function paramsOf({ domain, to, options }: Wish): Api["migrate"]["params"] {
  const { iterations, hotSends, slowWrites, bandwidth, first, within } = options;
  return {
    domain,
    to,
    ...(first === true && { first }),
    ...(options.forceCpu && { forceCpu: true }),
    options: {
      ...(iterations === undefined ? {} : { iterationsMax: iterations }),
      ...(hotSends === undefined ? {} : { hotSendsMax: hotSends }),
      ...(slowWrites === undefined ? {} : { writeSlowdownMax: slowWrites / 100 }),
      ...(within === undefined ? {} : { withinSeconds: Math.max(1, within / 1000) }),
      ...(options.dropPoints === true && { dropPoints: true }),
      ...(bandwidth && { bandwidth: [...bandwidth] }),
      ...busyParamsOf(options),
    },
  };
}

/** Returns the function that prints the progress. With --json, it prints only if stderr is a terminal. */
function printerFor(title: string, options: MigrateCliOptions): ProgressPrinter {
  if (options.json && !process.stderr.isTTY) return { update() {}, end() {} };
  return progressPrinter(process.stderr, title);
}

type Field = [string, string | undefined];
const OFF_FIELDS: readonly Field[] = [["guest", "off, as before"]];

export function formatReport(report: HopReport): string {
  const { blocksResent, blocksResentAfterLoss = 0, blocksFound = 0, pagesFound = 0 } = report;
  const lost = blocksResentAfterLoss > 0 ? ` (${blocksResentAfterLoss} after a lost link)` : "";
  const found = blocksFound > 0 ? `, ${formatCount(blocksFound, "block")} already there` : "";
  const kept = pagesFound > 0 ? `, ${formatCount(pagesFound, "page")} already there` : "";
  const resent = blocksResent > 0 ? `, ${formatCount(blocksResent, "block")} sent again${lost}` : "";
  const { forecast } = report;
  const foretold = (of: "total" | "downtime"): string =>
    forecast === undefined ? "" : `; forecast ${formatExpected(forecast[of])}`;
  const head = `${report.domain} moved from ${report.from} to ${report.to}: generation ${report.generation}`;
  const guestFields = (): Field[] => [
    ["memory", `${formatSent(report.memoryBytesSent, report.memoryContentBytes)}${kept}`],
    [
      "post-copy",
      `${report.pushed} sent, ${report.pulled} requested, ${report.superseded} overwritten by the guest`,
    ],
    ["guest", guestOf(report)],
    ["downtime", `${formatDuration(report.downtimeMs)}${overLimit(report)}${foretold("downtime")}`],
    ["disruption", `${formatDuration(report.disruptionMs)} from the pause until the last block had arrived`],
  ];
  return `${printable(head)}\n${formatFields([
    ["sync method", `${report.rung}: ${report.reason}`],
    ["compared", report.comparedBytes ? `${formatSize(report.comparedBytes)} read on each host` : undefined],
    [
      "disk",
      `${formatSent(report.diskBytesSent, report.diskContentBytes)} for ${formatCount(report.blocksChanged, "changed block")} in ` +
        `${formatCount(report.iterations, "iteration")}${found}${resent}`,
    ],
    [
      "layers",
      report.layers &&
        `${formatSent(report.layers.bytesSent)} first, in ${formatDuration(report.layers.durationMs)}`,
    ],
    ["writes", report.writeShare < 1 ? `slowed to ${Math.round(report.writeShare * 100)} %` : undefined],
    ...(report.wasOff === true ? OFF_FIELDS : guestFields()),
    ["transfer", transferOf(report)],
    ["total", `${formatDuration(report.totalMs)}${foretold("total")}`],
    ...replicationNotes(report).map((note): Field => ["replication", note]),
    ["settings", lateEditNote(report)],
  ])}`;
}

const LIMITS: Record<NonNullable<HopReport["limitedBy"]>, (report: HopReport) => string> = {
  limit: () => "the bandwidth limit or the deadline",
  link: () => "the link",
  processor: ({ from }) => `the processor of ${from}`,
  disk: ({ from }) => `the disk of ${from}`,
  destination: ({ to }) => `the disk or processor of ${to}`,
};

function transferOf(report: HopReport): string | undefined {
  return report.limitedBy && `limited by ${LIMITS[report.limitedBy](report)}`;
}

function guestOf({ slowed, wasRestarted, bootNotes = [] }: HopReport): string | undefined {
  const steps = [
    ...(slowed
      ? [
          `slowed for ${formatDuration(slowed.durationMs)}, at last to ${formatPercent(slowed.cpuShare)} of its CPU time`,
        ]
      : []),
    ...(wasRestarted ? ["shut down and booted again, because it wrote too much memory"] : []),
    ...bootNotes,
  ];
  return steps.length === 0 ? undefined : steps.join("; ");
}

/** Explains a pause that was longer than its limit. That can happen after the handover, which cannot be undone. */
function overLimit({ downtimeMs, downtimeMaxMs = downtimeMs }: HopReport): string {
  if (downtimeMs <= downtimeMaxMs) return "";
  return `, more than the limit of ${formatDuration(downtimeMaxMs)}: the handover could not be undone any more`;
}

/** Formats the number of bytes sent. Adds the uncompressed size if that is larger. */
function formatSent(sentBytes: number, contentBytes = 0): string {
  const sent = `${formatSize(sentBytes)} sent`;
  return contentBytes > sentBytes ? `${sent} with ${formatSize(contentBytes)} of content` : sent;
}
