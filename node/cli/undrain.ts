/**
 * `sojourn undrain`: ends a host's maintenance, and starts the VMs that `drain` has shut down, unless a user has started
 * or stopped them since. The daemon refuses to start a VM that another host has taken over in the meantime.
 */

import { setTimeout as pause } from "node:timers/promises";
import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { DrainNote } from "../config/drained-file.ts";
import { findSocketPath } from "../config/socket-path.ts";
import { ControlClient } from "../contract/client.ts";
import { type Call, setMaintenance, targetOf } from "../contract/drain.ts";
import { type FetchOptions, fetchBack } from "../contract/way-back.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import { duration } from "./arguments.ts";
import { type ApiOptions, addApiCommand, withClient } from "./command.ts";
import { attempt, type DrainedHost, drainedHost, printRows, type Row } from "./drained-host.ts";
import { formatCount } from "./format.ts";
import { tellingWhatGoesOn } from "./interrupted.ts";

type UndrainOptions = ApiOptions & { back?: boolean; crashed?: boolean; wait?: number };

const POLL_MS = 250;
const ELSEWHERE = new Set(["DOMAIN_ELSEWHERE", "DOMAIN_UNKNOWN", "NOT_OWNER"]);

export function addUndrain(program: Command): void {
  addApiCommand(program, "undrain", {
    summary: "end a host's maintenance, and start the VMs that `drain` shut down, if they are still there",
    example: "sojourn undrain",
  })
    .argument("[host]", "name or id (default: this host)")
    .option("--back", "also fetch the VMs that `drain` has moved away, from wherever they are")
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
  const home = await drainedHost(client, host);
  const { own, notes } = home;
  const call: Call = (method, params, how) => client.call(method, params, how);
  const hindrance = (await endMaintenance(call, home)) ?? (await fetchOfRun(call, home));
  const crashed = own.filter(({ state }) => options.crashed === true && state === "crashed");
  const wanted = new Map<string, DrainNote>();
  const away = home.listed.filter((row) => row.home?.host === home.host && row.state !== "gone");
  for (const note of await notes.all()) {
    // An earlier `undrain --back` has noted this VM, which has not arrived yet.
    if (away.some(({ id, host }) => id === note.domain && host !== home.host)) continue;
    const row = own.find(({ id }) => id === note.domain);
    // The generation grows with each move of a VM. If it is not the one in the note, the VM has been on another host
    // since then and has come back. The note is outdated.
    const isOld = row !== undefined && (note.generation ?? row.generation) !== row.generation;
    if (isOld) await notes.remove(note).catch(() => undefined);
    else wanted.set(note.domain, { ...note, name: row?.name ?? note.name });
  }
  const unnoted = new Set(crashed.map(({ id }) => id).filter((id) => !wanted.has(id)));
  for (const { id, name } of crashed) wanted.set(id, { domain: id, name });
  const rows: Row[] = [];
  await tellingWhatGoesOn(
    () => "one VM is still being started; the same `sojourn undrain` starts the others",
    async () => {
      for (const note of wanted.values())
        rows.push(await startAgain(client, home, { note, isNew: unnoted.has(note.domain) }));
    },
  );
  const fetching: FetchOptions = {
    startsCrashed: options.crashed === true,
    // Ignore the error: the note only matters if this command is interrupted.
    noteDue: ({ id, name, generation }) =>
      notes.add({ domain: id, name, generation: generation + 1 }).catch(() => undefined),
  };
  const isFetching = options.back === true && hindrance === undefined;
  if (isFetching)
    await tellingWhatGoesOn(
      () => "the migrations that have begun go on; the same `sojourn undrain --back` fetches the other VMs",
      async () => void rows.push(...(await fetchBack({ call, home }, fetching))),
    );
  // A VM that could not be fetched may be started and stopped elsewhere before it comes home.
  if (isFetching && rows.some(({ outcome }) => outcome === "failed"))
    for (const { id, name } of await call("away-from-home", { host: home.host }))
      await notes.remove({ domain: id, name });
  if (options.back && !isFetching && away.length > 0) process.exitCode = 1;
  const hint = `\`sojourn undrain --back\` on ${home.hostName} fetches the ${formatCount(away.length, "VM")} that left it`;
  printRows(options, rows, {
    none: `no VM is to be started${isFetching ? " or fetched" : ""}\n`,
    notes: hindrance === undefined ? (away.length > 0 && !isFetching ? [hint] : []) : [hindrance],
  });
}

/** Returns why the host stays in maintenance, if it does. Never rejects, because its VMs must start in any case. */
async function endMaintenance(call: Call, host: DrainedHost): Promise<string | undefined> {
  const stays = `${host.hostName} stays in maintenance, and fetches no VM`;
  try {
    const { maintenance } = await setMaintenance(call, host, false);
    return maintenance && `${stays}: the rolling maintenance does that when it has checked the host`;
  } catch (error) {
    process.exitCode = 1;
    return `${stays}: ${nodeErrorOf(error).message}`;
  }
}

/**
 * Returns a remark if a rolling maintenance is fetching the host's VMs, for which it has ended the host's maintenance.
 * A second fetch would end the backups that the run waits for, and take the VMs that it leaves where they are.
 */
async function fetchOfRun(call: Call, { host, hostName }: DrainedHost): Promise<string | undefined> {
  // Ignore the error: a daemon that is gone fetches nothing.
  const runs = await call("maintenance-runs", {}).catch(() => []);
  const isFetching = runs
    .filter(({ state }) => state === "running" || state === "ending")
    .flatMap(({ turns }) => turns)
    .some((turn) => turn.host === host && turn.step === "returning");
  return isFetching
    ? `the rolling maintenance is fetching ${hostName}'s VMs: \`sojourn maintain --follow\` shows it`
    : undefined;
}

/** Starts a VM that `drain` has shut down, and removes the note about it. `isNew`: the VM has crashed, and has no note. */
async function startAgain(
  client: ControlClient,
  { own, notes, self }: DrainedHost,
  { note, isNew }: { note: DrainNote; isNew: boolean },
): Promise<Row> {
  const { domain, name } = note;
  const row = own.find(({ id }) => id === domain);
  // `drain` cannot shut a paused guest down, and `start` would resume it.
  if (row?.state === "suspended") {
    // Ignore the error: a full disk must not keep the next VMs off.
    await notes.remove(note).catch(() => undefined);
    return {
      domain,
      name,
      outcome: "left",
      reason: `it is paused; ${toType`sojourn start ${name}`} resumes it`,
    };
  }
  let unheard: readonly string[] = [];
  let warnings: readonly string[] = [];
  // The note tells the daemon that no operator has asked for this start, so it refuses a device with other data. Ignore
  // the error: a full disk must not keep the VM off.
  if (isNew) await notes.add(note).catch(() => undefined);
  const failure = await attempt(async () => {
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
  // Nor must a full disk keep the next VMs off.
  if (failure === undefined || isElsewhere || isNew) await notes.remove(note).catch(() => undefined);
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
