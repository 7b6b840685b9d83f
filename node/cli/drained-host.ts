/** For `drain` and `undrain`: finds the host, its VMs, and the list of VMs that `drain` has shut down. */

import { join } from "node:path";
import { DrainedFile, type DrainNote } from "../config/drained-file.ts";
import type { DomainRow, HostRow } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import type { DrainedVm } from "../contract/drain.ts";
import { namedHost } from "../contract/named-host.ts";
import type { ApiError } from "../errors/control-errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import { type ApiOptions, printResult } from "./command.ts";
import { printable } from "./output.ts";

export type Row = {
  domain: string;
  name: string;
  outcome: DrainedVm["outcome"] | "started" | "left" | "returned";
  reason?: string;
};

export type DrainedHost = Pick<HostRow, "host" | "hostName" | "self"> & {
  /** The VMs of the whole cluster, and those of the host. */
  listed: readonly DomainRow[];
  own: readonly DomainRow[];
  notes: Notes;
  /** The message if no VM runs on the host. */
  none: string;
};

/** Finds the host, by default this one. Throws HOST_UNKNOWN, HOST_AMBIGUOUS. */
export async function drainedHost(client: ControlClient, query: string | undefined): Promise<DrainedHost> {
  const { host: id, hostName, dataDir } = await client.call("info", {});
  const here = { host: id, hostName, self: true };
  const there = query === undefined ? here : namedHost(await client.call("hosts", {}), query);
  const listed = await client.call("list", {});
  const own = listed.filter(({ host }) => host === there.host);
  const { host, self } = there;
  const found = {
    host,
    hostName: there.hostName,
    self,
    listed,
    own,
  };
  if (self) {
    const notes = notesIn(join(dataDir, "drained.json"));
    return { ...found, notes, none: "no VM runs here\n" };
  }
  return {
    ...found,
    notes: {
      all: async () =>
        (await client.call("drained", { host })).filter(({ domain }) => own.some(({ id }) => id === domain)),
      // The other host itself notes which VMs it has shut down, and removes the note when it starts one. So this
      // command has nothing to write.
      add: async () => undefined,
      remove: async () => undefined,
    },
    none: `no VM runs on ${printable(there.hostName)}\n`,
  };
}

/**
 * Whether systemd runs this command to stop the unit `sojourn-domains`, usually because the host shuts down. systemd sets
 * SERVICE_RESULT only in that case, and no user is then watching the command's output.
 */
export function isUnitStopping(): boolean {
  return process.env.SERVICE_RESULT !== undefined;
}

/** Runs `work` and returns its failure; undefined if it succeeded. */
export async function attempt(work: () => Promise<unknown>): Promise<ApiError | undefined> {
  try {
    await work();
    return undefined;
  } catch (error) {
    return nodeErrorOf(error);
  }
}

export function printRows(
  options: ApiOptions,
  rows: readonly Row[],
  { none, notes }: { none: string; notes: readonly string[] },
): void {
  if (rows.some(({ outcome }) => outcome === "failed")) process.exitCode = 1;
  printNoted(options, { domains: rows, notes }, rows.map(lineOf).join("") || none);
}

/** Prints a result. Without --json, its notes go to stderr, because scripts read one line for each VM. */
export function printNoted(
  options: ApiOptions,
  { domains, notes }: { domains: readonly object[]; notes: readonly string[] },
  text: string,
): void {
  printResult(options, { domains, ...(notes.length > 0 && { notes }) }, () => text);
  if (!options.json) for (const note of notes) process.stderr.write(`${printable(note)}\n`);
}

function lineOf({ name, outcome, reason }: Row): string {
  return `${outcome.padEnd(7)} ${printable(name)}${reason === undefined ? "" : `: ${printable(reason)}`}\n`;
}

/** Reads and changes the notes about the VMs that `drain` has shut down. */
export type Notes = {
  all(): Promise<readonly DrainNote[]>;
  add(note: DrainNote): Promise<void>;
  remove(note: DrainNote): Promise<void>;
};

/** Returns notes backed by a local file. Each access rereads the file, because the daemon also writes it. */
function notesIn(path: string): Notes {
  // Make one change at a time: several VMs are shut down at once, and each change rewrites the whole file.
  const file = new DrainedFile(path);
  return {
    all: async () => file.read(),
    add: (note) => file.replace(note.domain, [note]),
    remove: ({ domain }) => file.replace(domain, []),
  };
}
