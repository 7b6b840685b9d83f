/**
 * The stages of a QEMU guest's pause. All hosts of a testnet share one clock.
 *
 *    source        STOP ▶ still ▶ sent ························· handing over
 *    destination              memory's tail ▶ loaded ▶ prepared ·············· owner ▶ exported ▶ RESUME
 */

import { readFile } from "node:fs/promises";
import type { ClusterHost } from "../../harness/cluster.ts";
import {
  fits,
  linesAbout,
  type Mark,
  type PauseReport,
  type StageKind,
  splitPause,
  timeOf,
} from "../../harness/figures/pause-stages.ts";

const BEGIN: Mark = { end: "source", event: "STOP" };

const STAGES: readonly StageKind[] = [
  {
    name: "the source's QEMU drains and flushes",
    owner: "hypervisor",
    until: { end: "source", event: "MIGRATION", status: "device" },
  },
  {
    name: "the source's QEMU writes the memory's tail",
    owner: "hypervisor",
    until: { end: "source", event: "MIGRATION", status: "completed" },
  },
  {
    name: "the destination's QEMU loads it",
    owner: "hypervisor",
    until: { end: "destination", event: "MIGRATION", status: "completed" },
  },
  { name: "and the rest is durable there", owner: "ours", until: { end: "destination", phase: "prepared" } },
  { name: "handed over", owner: "ours", until: { end: "source", phase: "handing-over" } },
  { name: "owned", owner: "ours", until: { end: "destination", phase: "resuming" } },
  { name: "the disks are exported", owner: "ours", until: { end: "destination", message: "disks exported" } },
  { name: "and exchanged", owner: "ours", until: { end: "destination", event: "RESUME" } },
];

/** Returns the stages of the newest migration of `domain`, from the logs of both hosts. */
export async function pauseOf({
  source,
  destination,
  domain,
}: {
  source: ClusterHost;
  destination: ClusterHost;
  domain: string;
}): Promise<PauseReport> {
  const linesOf = async ({ logPath }: ClusterHost) => linesAbout(domain, await readFile(logPath, "utf8"));
  const lines = { source: await linesOf(source), destination: await linesOf(destination) };
  const stopMs = lines.source
    .filter((line) => fits(line, BEGIN))
    .map(timeOf)
    .at(-1);
  if (stopMs === undefined) throw new Error(`no STOP of the VM in the log of ${source.name}`);
  return splitPause(STAGES, lines, stopMs);
}
