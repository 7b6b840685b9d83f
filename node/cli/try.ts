/** `sojourn try`: test-boots a VM's replica, now or by schedule. */

import { randomUUID } from "node:crypto";
import { connect } from "node:net";
import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { TrialNews, TrialReport, TriedCopy } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { duration } from "./arguments.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { formatDuration } from "./format.ts";
import { EXIT_INTERRUPTED } from "./interrupted.ts";
import { type Column, printable, UsageError } from "./output.ts";

type TryOptions = ApiOptions & {
  on?: string;
  point?: string;
  expect?: string;
  for?: number;
  bridge?: string;
  every?: number;
  off?: boolean;
};

/** Default time limit for the guest to print the expected text. */
const BOOT_MS = 10 * 60_000;
/** The key that ends the test boot: Ctrl-], as in `sojourn console`. */
const ESCAPE = 0x1d;

const COLUMNS: readonly Column<TriedCopy>[] = [
  { title: "VM", cell: ({ name }) => name },
  { title: "REPLICA ON", cell: ({ hostName }) => hostName },
  {
    title: "EVERY",
    align: "right",
    cell: ({ schedule }) => (schedule ? formatDuration(schedule.everySeconds * 1000) : ""),
  },
  { title: "LAST TRIED", cell: ({ last }) => last?.at ?? "not yet" },
  { title: "POINT", cell: ({ last }) => last?.point ?? "" },
  { title: "RESULT", cell: resultOf },
];

export function addTry(program: Command): void {
  addApiCommand(program, "try", {
    summary: "test-boot a replica, without a network; the VM and the replica stay as they are",
    example: 'sojourn try web --on beta --expect "login:"',
  })
    .argument("[vm]", "name or id; without it, lists each replica's last test boot")
    .option("--on <host>", "the host with the replica (default: this one)")
    .option("--point <point>", "an older recovery point of that replica (default: the newest)")
    .option("--expect <text>", "end when the serial console shows this text; exit with 1 if it does not")
    .option(
      "--for <duration>",
      "end after this time (default: 10m with --expect, else 1h on another host)",
      duration,
    )
    .option("--bridge <bridge>", "connect the guest's network cards to this bridge of that host")
    .option(
      "--every <duration>",
      "with --expect: do it now and then regularly; `status` names a replica that fails",
      duration,
    )
    .option("--off", "end what --every began")
    .addHelpText(
      "after",
      "\nYou can type into the guest on the replica's own host. Ctrl-] ends the test boot there, Ctrl-C elsewhere.",
    )
    .action((domain: string | undefined, options: TryOptions) => {
      checkOptions(domain, options);
      return withClient(options, async (client) => {
        if (domain === undefined) return printResult(options, await client.call("tried", {}), formatTried);
        if (options.every === undefined && !options.off) return tryNow(client, domain, options);
        const { on, every: everyMs, expect, for: forMs = BOOT_MS } = options;
        const schedule = everyMs === undefined ? {} : { schedule: { everyMs, expect: expect!, forMs } };
        const copy = await client.call("try-every", {
          domain,
          ...(on !== undefined && { host: on }),
          ...schedule,
        });
        printResult(options, copy, formatSchedule);
      });
    });
}

function checkOptions(domain: string | undefined, options: TryOptions): void {
  const refuse = (what: string, names: readonly (keyof TryOptions)[]): void => {
    const given = names.find((name) => options[name] !== undefined);
    if (given !== undefined) throw new UsageError(`${what} --${given}`);
  };
  if (domain === undefined)
    refuse("name the VM for", ["on", "point", "expect", "for", "bridge", "every", "off"]);
  if (options.off) refuse("--off takes no", ["point", "expect", "for", "bridge", "every"]);
  if (options.expect?.trim() === "") throw new UsageError("--expect is empty");
  if (options.every === undefined) return;
  refuse("--every test-boots the newest point without a network, and takes no", ["point", "bridge"]);
  if (options.expect === undefined)
    throw new UsageError('--every needs the text that a booted guest prints, such as --expect "login:"');
}

async function tryNow(client: ControlClient, domain: string, options: TryOptions): Promise<void> {
  const { on, point, expect, bridge, for: forMs = expect === undefined ? undefined : BOOT_MS } = options;
  const trial = { id: randomUUID(), ...(on !== undefined && { host: on }) };
  // If `end-try` fails, just exit: the host that runs the guest ends it at the test boot's time limit.
  const end = (): void => void client.call("end-try", trial).catch(() => process.exit(EXIT_INTERRUPTED));
  const screen = options.json ? process.stderr : process.stdout;
  let endTyping: (() => void) | undefined;
  let last = "\n";
  const onEvent = ({ text, ...news }: TrialNews): void => {
    if (endTyping === undefined) {
      const socket = expect === undefined && !options.json ? news.consoleSocket : undefined;
      const key = socket !== undefined && process.stdin.isTTY ? "Ctrl-]" : "Ctrl-C";
      if (!options.json)
        process.stderr.write(
          `${printable(`a throw-away guest boots from point ${news.point} of ${news.name} on ${news.hostName}`)}; ${key} ends it\n`,
        );
      endTyping = socket === undefined ? () => {} : typeInto(socket, end);
    }
    screen.write(text);
    last = text.at(-1) ?? last;
  };
  process.once("SIGINT", end).once("SIGTERM", end);
  const request = {
    ...(point !== undefined && { point }),
    ...(expect !== undefined && { expect }),
    ...(forMs !== undefined && { forMs }),
    ...(bridge !== undefined && { bridge }),
  };
  const report = await client.call("try", { ...trial, domain, ...request }, { onEvent }).finally(() => {
    process.off("SIGINT", end).off("SIGTERM", end);
    endTyping?.();
    if (last !== "\n") screen.write("\n");
  });
  printResult(options, report, formatReport);
  if (report.hasBooted === false) process.exitCode = EXIT_INTERRUPTED;
}

/** Forwards the user's keystrokes to the guest. Returns a function that stops the forwarding. */
function typeInto(consoleSocket: string, end: () => void): () => void {
  const { stdin } = process;
  // Only write to this socket: the daemon's events carry the guest's output and report its end. So ignore errors, too.
  const socket = connect(consoleSocket)
    .on("error", () => undefined)
    .resume();
  if (stdin.isTTY) stdin.setRawMode(true);
  stdin.on("data", (typed: Buffer) => {
    if (stdin.isTTY && typed.includes(ESCAPE)) end();
    else socket.write(typed);
  });
  return () => {
    if (stdin.isTTY) stdin.setRawMode(false);
    stdin.destroy();
    socket.destroy();
  };
}

function formatReport({ name, point, hostName, hasBooted, reason, seconds }: TrialReport): string {
  const copy = `point ${point} of ${name}`;
  const what = hasBooted
    ? `${copy} booted on ${hostName} in ${formatDuration(seconds * 1000)}`
    : `the test boot of ${copy} is over`;
  return `${printable(`${what}: ${reason}`)}; what the guest wrote is gone\n`;
}

function formatSchedule({ name, hostName, schedule }: TriedCopy): string {
  if (schedule === undefined)
    return `${printable(`${hostName} does not try its replica of ${name}`)} by schedule any more\n`;
  const when = `now, and then every ${formatDuration(schedule.everySeconds * 1000)}`;
  return `${printable(`${hostName} tries its replica of ${name}`)} ${when}; \`sojourn try\` lists the results\n`;
}

function formatTried(rows: readonly TriedCopy[]): string {
  if (rows.length > 0) return formatFittingTable(COLUMNS, rows);
  return `no replica has had a test boot; ${toType`sojourn try VM --on HOST --expect TEXT`} boots one\n`;
}

function resultOf({ last, problem }: TriedCopy): string {
  const result = last && (last.hasBooted ? "booted" : `failed: ${last.reason}`);
  return [result, problem && `could not be test-booted now: ${problem}`].filter(Boolean).join("; ");
}
