/** `sojourn maintain`: services the hosts one after the other. The daemons do the work; this command plans and watches. */

import { setTimeout as pause } from "node:timers/promises";
import { type Command, Option } from "commander";
import type { Api, MaintenanceRun } from "../contract/api.ts";
import { DAY_MS } from "../contract/fields.ts";
import { NodeError } from "../errors/errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import { duration } from "./arguments.ts";
import { type BusyCliOptions, busyParamsOf, withBusyOptions } from "./busy-options.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { tellingWhatGoesOn } from "./interrupted.ts";
import { formatPlan, formatRun, formatVerdict, turnWords } from "./maintain-report.ts";
import { printable, UsageError } from "./output.ts";
import { isTerminal, isYes } from "./question.ts";

type Flag = "dryRun" | "yes" | "detach" | "resume" | "acceptOutage" | "status" | "follow" | "end";
type MaintainOptions = ApiOptions &
  BusyCliOptions &
  Partial<Record<Flag, boolean>> & { without?: string[]; timeout?: number };

const POLL_MS = 500;
/** How long the command waits for this host's daemon, which the run may restart, unless --timeout is longer. */
const DAEMON_AWAY_MS = 30 * 60_000;
const DAEMON_IS_AWAY = new Set(["CONTROL_NO_DAEMON", "CONTROL_STOPPING", "CONTROL_CONNECTION_LOST"]);
const GOES_ON =
  "the run goes on: `sojourn maintain --follow` on any host shows it, and `sojourn end maintain` ends it";
const OF_A_START = ["dryRun", "resume", "without", "acceptOutage", "timeout", "maxDowntime", "ifBusy", "yes"];

export function addMaintain(program: Command): void {
  const command = addApiCommand(program, "maintain", {
    summary: "reboot or service the hosts one after the other, while their VMs run elsewhere",
    example: "sojourn maintain --dry-run",
  })
    .argument("[host...]", "in this order (default: all, this host last)")
    .option("--dry-run", "print the plan, and change nothing")
    .option("--yes", "do not ask")
    .option("--detach", "do not wait for the run to finish")
    .option("--resume", "go on with a run that has stopped")
    .option("--without <host>", "leave it out, and go on although it is silent; repeatable", hostList)
    .option("--accept-outage", "go on although a network, or a guest outside Sojourn, goes down")
    .option("--timeout <time>", "stop after this time without progress (default: 30m)", duration);
  withBusyOptions(command, "slow (the default) or stay")
    .addOption(new Option("--status", "show how far the run is").conflicts(OF_A_START))
    .addOption(new Option("--follow", "show the run until it is over").conflicts(OF_A_START))
    .addOption(
      new Option("--end", "end the run, and bring the VMs home").conflicts([
        ...OF_A_START,
        "status",
        "follow",
      ]),
    )
    .addHelpText(
      "after",
      `
Each host runs its own hook \`maintain\`; without one, it reboots.
Each must allow that first: sojourn allow THIS-HOST --maintain`,
    )
    .action((hosts: string[], options: MaintainOptions) => {
      if (!options.status && !options.follow && !options.end) return start(hosts, options);
      if (hosts.length > 0) throw new UsageError("--status, --follow and --end take no host");
      return options.end ? end(options) : show(options);
    });
}

function hostList(text: string, earlier: string[] = []): string[] {
  return [...earlier, ...text.split(",").map((host) => host.trim())];
}

function requestOf(hosts: string[], options: MaintainOptions): Api["maintain-plan"]["params"] {
  const { without, resume, acceptOutage, timeout: timeoutMs } = options;
  if (timeoutMs !== undefined && (timeoutMs < 1000 || timeoutMs > 7 * DAY_MS))
    throw new UsageError("--timeout must be from 1s to 7d");
  if ([...hosts, ...(without ?? [])].includes("")) throw new UsageError("the name of a host is empty");
  return {
    ...(hosts.length > 0 && { hosts }),
    ...(without && { without }),
    ...(resume && { resume }),
    ...(acceptOutage && { acceptOutage }),
    ...(timeoutMs !== undefined && { timeoutMs }),
    ...busyParamsOf(options),
  };
}

async function start(hosts: string[], options: MaintainOptions): Promise<void> {
  const request = requestOf(hosts, options);
  if (options.resume && !options.dryRun && hosts.length === 0) {
    const runs = await withClient(options, (client) => client.call("maintenance-runs", {}));
    // A late host, or another operator's resume, has finished the run meanwhile.
    if (runs[0]?.state === "done") return followAll(runs, options);
  }
  const plan = await withClient(options, (client) => client.call("maintain-plan", request));
  if (options.dryRun || !plan.canStart || !options.json) printResult(options, plan, formatPlan);
  if (!plan.canStart) process.exitCode = 1;
  if (options.dryRun || !plan.canStart) return;
  if (!options.yes && (options.json || !isTerminal() || !(await isYes("Begin?")))) {
    const remedy = "the same command with --yes begins without a question";
    throw new NodeError("MAINTAIN_REFUSED", { reason: "it was not confirmed", remedy });
  }
  const run = await withClient(options, (client) =>
    client.call("maintain", { ...request, accepted: [...plan.risks] }),
  );
  if (options.detach) return printResult(options, { runs: [run] }, () => `${GOES_ON}\n`);
  await followAll([run], options);
}

async function show(options: MaintainOptions): Promise<void> {
  const runs = await withClient(options, (client) => client.call("maintenance-runs", {}));
  if (options.follow && runs.length > 0) return followAll(runs, options);
  if (runs.some(({ state }) => state === "stopped")) process.exitCode = 1;
  printResult(
    options,
    { runs },
    () => runs.map(formatRun).join("\n") || "this host knows of no maintenance run\n",
  );
}

async function end(options: MaintainOptions): Promise<void> {
  const { runs: ending, unheard } = await withClient(options, (client) => client.call("end-maintain", {}));
  const runs = options.detach ? ending : await Promise.all(ending.map((run) => follow(run, options)));
  if (runs.some(({ remedy }) => remedy !== undefined)) process.exitCode = 1;
  const silent = unheard.map(
    (name) => `${printable(name)} did not answer; it learns of an end when it is back\n`,
  );
  printResult(options, { runs, unheard }, () =>
    [runs.map(formatVerdict).join("") || "there is no maintenance run to end\n", ...silent].join(""),
  );
}

async function followAll(open: readonly MaintenanceRun[], options: MaintainOptions): Promise<void> {
  const runs = await Promise.all(open.map((run) => follow(run, options)));
  if (runs.some(({ state }) => state !== "done")) process.exitCode = 1;
  printResult(options, { runs }, () => runs.map(formatVerdict).join(""));
}

/** Prints each change, until the run is over or needs a person. */
function follow(first: MaintenanceRun, options: MaintainOptions): Promise<MaintenanceRun> {
  const told = new Map<string, string>();
  const tell = ({ turns }: MaintenanceRun): void => {
    for (const turn of turns) {
      const words = printable(`${turn.hostName} ${turnWords(turn)}`);
      const isNews = told.has(turn.host) ? told.get(turn.host) !== words : turn.step !== "waiting";
      told.set(turn.host, words);
      if (isNews && !turn.hasFailed && !options.json)
        process.stdout.write(`${new Date().toTimeString().slice(0, 8)}  ${words}\n`);
    }
  };
  return tellingWhatGoesOn(
    () => GOES_ON,
    async () => {
      for (let run = first; ; run = await lookAgain(run, options)) {
        tell(run);
        if (run.state !== "running" && (run.state !== "ending" || run.remedy !== undefined)) return run;
      }
    },
  );
}

async function lookAgain(last: MaintenanceRun, options: MaintainOptions): Promise<MaintenanceRun> {
  const deadline = performance.now() + Math.max(DAEMON_AWAY_MS, options.timeout ?? 0);
  for (;;) {
    await pause(POLL_MS);
    try {
      const [run] = await withClient(options, (client) => client.call("maintenance-runs", { run: last.id }));
      const says = `The run is over: ${last.byName} has started another one, or is no longer a member`;
      return run ?? { ...last, state: "ended", says };
    } catch (error) {
      if (!DAEMON_IS_AWAY.has(nodeErrorOf(error).code) || performance.now() > deadline) throw error;
    }
  }
}
