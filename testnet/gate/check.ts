/** The command line of the release gate. testnet/README.md explains its rules. */

import { closeSync, mkdirSync, openSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { Command, CommanderError, Option } from "commander";
import { duration } from "../../node/cli/arguments.ts";
import { flock } from "../../node/switch/calls.ts";
import { messageOf } from "../../protocol/errors.ts";
import { carryOver } from "./carry.ts";
import { headOf, uncommitted } from "./commit.ts";
import { seriesToRun, stepsNamed } from "./order.ts";
import { GateRecord } from "./record.ts";
import { Report, RUNS_FILE } from "./report.ts";
import { Round } from "./round.ts";
import type { Table } from "./step.ts";

export type Gate = {
  /** The top folder of the repository. */
  root: string;
  table: Table;
  /** Stops the running step, and the round. */
  signal: AbortSignal;
  write(text: string): void;
};

type Options = { names: readonly string[]; for?: number; status?: boolean; carry?: string };

const LOCK_EX_NB = 6;
/** The gate runs from the working tree, so these files must be those of the commit that it judges. */
const OWN_FILES = /^testnet\/gate(?:\.ts$|\/)/;

/** Returns the exit code. */
export async function releaseCheck(args: readonly string[], gate: Gate): Promise<number> {
  try {
    return (await check(parse(args, gate), gate)) ? 0 : 1;
  } catch (error) {
    if (error instanceof CommanderError) return error.exitCode === 0 ? 0 : 2;
    gate.write(`release:check: ${messageOf(error)}\n`);
    return 2;
  }
}

function parse(args: readonly string[], { write }: Gate): Options {
  const command = new Command("npm run release:check --")
    .description("runs the steps that the last commit has not passed yet, in a clone of it")
    .argument("[step...]", "only these steps; `week` also stands for all that begin with `week-`")
    .option("--for <duration>", "start no step that would end after this time, such as 60m", duration)
    .addOption(new Option("--status", "only print each step's result and command").conflicts("for"))
    .addOption(
      new Option("--carry <reason>", "only record why the last passes of these steps still hold")
        .argParser((text) => text.replace(/\s+/g, " ").trim())
        .conflicts(["for", "status"]),
    )
    .addHelpText(
      "after",
      "\nThe exit code is 0 only if every step of the table has passed, or was carried over.",
    )
    .configureOutput({ writeOut: write, writeErr: write })
    .exitOverride()
    .parse(args, { from: "user" });
  const options: Options = { ...command.opts(), names: command.args };
  if (options.carry !== undefined && (options.carry === "" || options.names.length === 0))
    throw new Error("--carry needs a reason, and the names of the steps");
  return options;
}

async function check(options: Options, { root, table, signal, write }: Gate): Promise<boolean> {
  const endMs = performance.now() + (options.for ?? Number.POSITIVE_INFINITY);
  const say = (line: string): void => write(`${line}\n`);
  const wanted = stepsNamed(table.steps, options.names);
  const commit = headOf(root);
  const changed = uncommitted(root);
  const own = changed.find((path) => OWN_FILES.test(path));
  if (own !== undefined) throw new Error(`${own} is a part of the gate, and has changed: commit it first`);
  const folder = join(root, ".cache", "gate");
  using _lock = options.status ? undefined : lock(folder);
  const record = new GateRecord(root);
  const report = new Report(table.steps, record, commit);
  const writePage = (): void => writeFileSync(join(root, RUNS_FILE), report.page());
  if (options.status) write(report.table(wanted));
  else if (options.carry !== undefined) {
    carryOver(wanted, { root, record, commit, reason: options.carry });
    writePage();
  } else {
    const round = new Round({ root, folder, commit, record, endMs, signal, say, onRecorded: writePage });
    writePage();
    await round.run(table.setup, seriesToRun(table.steps, { wanted, record, hash: commit.hash }));
  }
  write(`\n${report.summary()}`);
  if (changed.length > 0) say(`Changes that are not committed were not checked: ${changed.join(", ")}`);
  return report.hasPassed;
}

/** The kernel releases the lock when this process ends, however it ends. */
function lock(folder: string): Disposable {
  mkdirSync(folder, { recursive: true });
  const descriptor = openSync(folder, "r");
  if (flock(descriptor, LOCK_EX_NB) === 0) return { [Symbol.dispose]: () => closeSync(descriptor) };
  closeSync(descriptor);
  throw new Error("another gate runs in this checkout; --status shows how far it is");
}
