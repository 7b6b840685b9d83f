/** Reads the state of the built-in test guest from a daemon's `show`. */

import { join } from "node:path";
import { z } from "zod";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import type { Cluster, ClusterHost } from "./cluster.ts";
import { processesOf } from "./processes.ts";
import { pause } from "./waiting.ts";

const GuestFigures = z.looseObject({
  filled: z.boolean(),
  filledBytes: z.number(),
  fillBytes: z.number(),
  uptimeMs: z.number(),
  steps: z.number(),
  reads: z.number(),
  writes: z.number(),
  bytesWritten: z.number(),
  imageBlocksVerified: z.number(),
  imagePasses: z.number(),
  errors: z.number(),
  firstErrors: z.array(z.string()),
});
export type GuestFigures = z.infer<typeof GuestFigures>;

const POLL_MS = 200;
/** If a guest has written nothing for this long, then the guest, its disk or its host is stuck. */
const STALL_MS = 60_000;
/** How long a host may take to remove the processes of a domain that has left it. */
const REMAINS_TIMEOUT_MS = 10_000;

export async function guestFigures(host: ClusterHost, domain: string): Promise<GuestFigures> {
  const { guest, state } = await host.call("show", { domain });
  if (guest === undefined)
    throw new Error(`${host.name} says nothing of the guest of ${domain}: it is ${state}`);
  return GuestFigures.parse(guest);
}

/**
 * Returns the largest number of blocks that the guest can have written between two measurements. A write that does
 * not begin at a block's edge touches one more block.
 */
export function blocksWritten(before: GuestFigures, after: GuestFigures): number {
  return (
    Math.ceil((after.bytesWritten - before.bytesWritten) / BLOCK_SIZE_BYTES) + after.writes - before.writes
  );
}

/** Waits until the guest has filled its disks and begun its workload. */
export function guestIsFilled(host: ClusterHost, how: Waiting): Promise<GuestFigures> {
  return guestGetsOn(host, {
    ...how,
    isDone: ({ filled }) => filled,
    count: ({ filledBytes }) => filledBytes,
  });
}

/** Waits until the guest has read its images to their ends. */
export function guestHasReadImages(host: ClusterHost, how: Waiting): Promise<GuestFigures> {
  return guestGetsOn(host, {
    ...how,
    isDone: ({ imagePasses }) => imagePasses > 0,
    count: ({ imageBlocksVerified, reads }) => imageBlocksVerified + reads,
  });
}

type Waiting = { domain: string; onFigures(figures: GuestFigures): void };

/** Waits until the guest is done. `count` is a figure that grows as long as the guest works on it. */
async function guestGetsOn(
  host: ClusterHost,
  {
    domain,
    onFigures,
    isDone,
    count,
  }: Waiting & { isDone(figures: GuestFigures): boolean; count(figures: GuestFigures): number },
): Promise<GuestFigures> {
  let reached = -1;
  let movedAtMs = performance.now();
  for (;;) {
    const figures = await guestFigures(host, domain);
    onFigures(figures);
    if (isDone(figures)) return figures;
    const now = performance.now();
    if (count(figures) !== reached) movedAtMs = now;
    else if (now - movedAtMs > STALL_MS) {
      throw new Error(`the guest has done nothing for ${STALL_MS} ms, at ${reached}`);
    }
    reached = count(figures);
    await pause(POLL_MS);
  }
}

/** Returns the names of the hosts that claim to run the domain. */
export async function runningOn({ hosts }: Cluster, domain: string): Promise<string[]> {
  const answers = await Promise.all(
    hosts.map(async (host) => {
      const detail = await host.call("show", { domain }).catch(() => undefined);
      return detail?.host === host.hostId && detail.state === "running" ? [host.name] : [];
    }),
  );
  return answers.flat();
}

/**
 * SIGSTOP pauses a domain's guest, so that another guest's migration has the processors to itself; SIGCONT resumes it.
 */
export function signalGuest({ hosts }: Cluster, domain: string, signal: "SIGSTOP" | "SIGCONT"): void {
  for (const { runDir } of hosts)
    for (const pid of processesOf(join(runDir, domain))) process.kill(pid, signal);
}

/**
 * Returns the number of guest processes on all hosts; only those of one domain, if `domain` is given. Waits for a
 * limited time until old processes have ended.
 */
export async function guestProcesses({ hosts }: Cluster, domain = ""): Promise<number> {
  const count = (): number =>
    hosts.reduce((sum, { runDir }) => sum + processesOf(join(runDir, domain)).length, 0);
  const deadline = performance.now() + REMAINS_TIMEOUT_MS;
  while (count() > 1 && performance.now() < deadline) await pause(POLL_MS);
  return count();
}
