/**
 * The stages in which a Xen guest is not heard on its network, from the logs of both hosts. Each host has a clock of its own,
 * so their difference from this machine's is measured first.
 *
 *    source        (last frame) ▶ suspended, stream whole ························ handing over
 *    destination                     xl builds the domain ▶ received ▶ prepared ·············· owner ▶ (first frame)
 */

import {
  linesAbout,
  type PauseReport,
  type StageKind,
  splitPause,
} from "../../harness/figures/pause-stages.ts";
import { daemonLog } from "./xen-cluster.ts";
import type { XenHost } from "./xen-host.ts";

/** The message of a line that no daemon writes: the guest's first frame from its new host. */
const HEARD = "heard";

const STAGES: readonly StageKind[] = [
  {
    name: "xl suspends the guest and sends the rest",
    owner: "hypervisor",
    until: { end: "source", message: "the stream of xl is whole" },
  },
  {
    name: "the destination's xl makes its devices",
    owner: "hypervisor",
    until: { end: "destination", message: "xl has received the VM" },
  },
  { name: "and the rest is durable there", owner: "ours", until: { end: "destination", phase: "prepared" } },
  { name: "handed over", owner: "ours", until: { end: "source", phase: "handing-over" } },
  { name: "owned", owner: "ours", until: { end: "destination", phase: "resuming" } },
  { name: "and the guest is heard", owner: "ours", until: { end: "destination", message: HEARD } },
];

const LOG_LINES = 400;
const CLOCK_TRIES = 6;

/** `lastMs`, `firstMs`: the guest's last and first frame around its silence, by this machine's clock. */
export async function silenceOf({
  source,
  destination,
  domain,
  lastMs,
  firstMs,
}: {
  source: XenHost;
  destination: XenHost;
  domain: string;
  lastMs: number;
  firstMs: number;
}): Promise<PauseReport> {
  const linesOf = async (host: XenHost) => {
    const aheadMs = await clockOf(host);
    const lines = linesAbout(domain, await daemonLog(host, LOG_LINES));
    return lines.map((line) => ({ ...line, atMs: Date.parse(line.time) - aheadMs }));
  };
  const heard = { time: "", message: HEARD, atMs: firstMs };
  const lines = { source: await linesOf(source), destination: [...(await linesOf(destination)), heard] };
  return splitPause(STAGES, lines, lastMs);
}

/** Returns how far the host's clock is ahead of this machine's, from the quickest of several answers. */
async function clockOf(host: XenHost): Promise<number> {
  let best = { aheadMs: 0, tookMs: Number.POSITIVE_INFINITY };
  for (let left = CLOCK_TRIES; left > 0; left--) {
    const before = Date.now();
    const theirs = Number(await host.must("echo $EPOCHREALTIME")) * 1000;
    const tookMs = Date.now() - before;
    if (tookMs < best.tookMs) best = { aheadMs: theirs - before - tookMs / 2, tookMs };
  }
  return best.aheadMs;
}
