/** A guarded guest works on while a first copy and a migration of other domains fill its host's slow uplink. */

import { readFileSync } from "node:fs";
import { guestIsFilled } from "../../harness/guest.ts";
import { until } from "../../harness/waiting.ts";
import { DOMAIN, type Site } from "./site.ts";

const LINK = { bitsPerSecond: 2_000_000, queueMs: 30_000 };
const FILL_BYTES = 6 << 20;
const CALM = { opsPerSecond: 1, memoryPagesPerSecond: 1, touchedMemoryBytes: 1 << 18 };

export async function thinRun(site: Site): Promise<void> {
  const { sightings, namespaces, options } = site;
  await site.start();
  await site.runEmbeddedGuest();
  namespaces.slowUplink("alpha", LINK);
  const alpha = site.host("alpha");
  for (const [seed, name] of ["copied", "moved"].entries()) {
    const config = JSON.stringify({ ...CALM, seed: seed + 2, fillBytes: FILL_BYTES });
    const vbds = [{ name: "root", sizeBytes: 2 * FILL_BYTES }];
    await alpha.call("create", { name, hypervisor: "wasm", memoryBytes: 8 << 20, vbds, config });
    await guestIsFilled(alpha, { domain: name, onFigures: () => undefined });
  }
  // A running guest might stand still for longer than a migration allows, with a third of such a link.
  await alpha.call("stop", { domain: "moved" });
  options.say("a first replica and a migration begin");
  const [{ guest }, beganAtMs] = [sightings.last!, performance.now()];
  await alpha.call("protect", { domain: "copied", host: "beta", everyMs: 3_600_000 });
  let failure: unknown;
  alpha.call("migrate", { domain: "moved", to: "gamma" }).catch((error: unknown) => {
    failure = error;
  });
  let shortestSeconds = Number.POSITIVE_INFINITY;
  const areThere = async (): Promise<true | undefined> => {
    if (failure !== undefined) throw failure;
    const { restart } = await alpha.call("show", { domain: DOMAIN });
    shortestSeconds = Math.min(shortestSeconds, restart?.leaseSeconds ?? 0);
    if (shortestSeconds === 0) throw new Error("the guest has lost its lease");
    const copied = await alpha.call("show", { domain: "copied" });
    const moved = await alpha.call("show", { domain: "moved" });
    const hasMoved = moved.hostName === "gamma" && moved.migration === undefined;
    return (hasMoved && copied.protection?.[0]?.point !== undefined) || undefined;
  };
  await until("both have arrived", areThere, { timeoutMs: 600_000 });
  const seconds = (performance.now() - beganAtMs) / 1000;
  options.say(`both took ${seconds.toFixed(0)} s; the lease never had under ${shortestSeconds} s left`);
  const stalls = readFileSync(alpha.logPath, "utf8").match(/"no answer for \d+ ms"/g) ?? [];
  if (stalls.length > 0) throw new Error(`${stalls.length} slow connections were taken for dead`);
  if ((await sightings.next("the guest works", 60_000)).guest !== guest)
    throw new Error("the guest has been restarted");
}
