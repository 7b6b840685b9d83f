/**
 * `sojourn undrain`: starts the VMs that `drain` has shut down, unless a user has started or stopped them since. The
 * daemon refuses to start a VM that another host has taken over in the meantime.
 */

import { setTimeout as pause } from "node:timers/promises";
import type { Command } from "commander";
import type { DrainNote } from "../config/drained-file.ts";
import { findSocketPath } from "../config/socket-path.ts";
import { ControlClient } from "../contract/client.ts";
import { targetOf } from "../contract/drain.ts";
import { duration } from "./arguments.ts";
import { type ApiOptions, addApiCommand, withClient } from "./command.ts";
import { attempt, type DrainedHost, drainedHost, printRows, type Row } from "./drained-host.ts";
import { tellingWhatGoesOn } from "./interrupted.ts";

type UndrainOptions = ApiOptions & { crashed?: boolean; wait?: number };

const POLL_MS = 250;
const ELSEWHERE = new Set(["DOMAIN_ELSEWHERE", "DOMAIN_UNKNOWN", "NOT_OWNER"]);

export function addUndrain(program: Command): void {
  addApiCommand(program, "undrain", {
    summary: "start the VMs that `drain` shut down, if they still belong to the host",
    example: "sojourn undrain",
  })
    .argument("[host]", "name or id (default: this host)")
    .option("--crashed", "also start VMs that ended unexpectedly, as in a power cut")
    .option("--wait <duration>", "wait at most this long for the daemon, such as 90s", duration)
    .action(async (host: string | undefined, options: UndrainOptions) => {
      await untilUp(options);
      await withClient(options, (client) => undrain(client, host, options));
    });
}

async function undrain(
  client: ControlClient,
  host: string | undefined,
  options: UndrainOptions,
): Promise<void> {
  const { own, notes, self } = await drainedHost(client, host);
  const crashed = own.filter(({ state }) => options.crashed === true && state === "crashed");
  const wanted = new Map<string, DrainNote>();
  for (const note of await notes.all()) {
    const row = own.find(({ id }) => id === note.domain);
    // The generation grows with each move of a VM. If it is not the one in the note, the VM has been on another host
    // since then and has come back. The note is outdated.
    const isOld = row !== undefined && (note.generation ?? row.generation) !== row.generation;
    if (isOld) await notes.remove(note);
    else wanted.set(note.domain, note);
  }
  for (const { id, name } of crashed) wanted.set(id, { domain: id, name });
  const rows: Row[] = [];
  await tellingWhatGoesOn(
    () => "one VM is still being started; the same `sojourn undrain` starts the others",
    async () => {
      for (const note of wanted.values()) rows.push(await startAgain(client, { note, own, notes, self }));
    },
  );
  printRows(options, rows, "no VM is to be started\n");
}

/** Starts a VM that `drain` has shut down, and removes the note about it. */
async function startAgain(
  client: ControlClient,
  { note, own, notes, self }: { note: DrainNote } & Pick<DrainedHost, "own" | "notes" | "self">,
): Promise<Row> {
  const { domain, name } = note;
  let unheard: readonly string[] = [];
  let warnings: readonly string[] = [];
  const failure = await attempt(async () => {
    const row = own.find(({ id }) => id === domain);
    ({ unheard = [], notes: warnings = [] } = await client.call(
      "start",
      row ? targetOf({ self }, row) : { domain },
    ));
  });
  const risks = [
    ...(unheard.length > 0
      ? [`check that it does not also run on ${unheard.join(" or ")}, which did not answer`]
      : []),
    ...warnings,
  ];
  const isElsewhere = failure !== undefined && ELSEWHERE.has(failure.code);
  if (failure === undefined || isElsewhere) await notes.remove(note);
  return {
    domain,
    name,
    outcome: failure === undefined ? "started" : isElsewhere ? "left" : "failed",
    ...(failure !== undefined && { reason: failure.message }),
    ...(risks.length > 0 && { reason: risks.join("; ") }),
  };
}

async function untilUp(options: UndrainOptions): Promise<void> {
  const deadline = performance.now() + (options.wait ?? 0);
  const socketPath = findSocketPath(options.address === undefined ? {} : { address: options.address });
  for (;;) {
    try {
      await (await ControlClient.connect({ socketPath })).close();
      return;
    } catch (error) {
      if ((error as { code?: string }).code !== "CONTROL_NO_DAEMON" || performance.now() > deadline)
        throw error;
      await pause(POLL_MS);
    }
  }
}
