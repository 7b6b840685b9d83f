/** `--busy`: checks that Xen's scheduler slows a busy guest, and that no cap outlives the migration. */

import type { HopReport, MigrateOptions, MigrationSummary } from "../../../node/contract/api.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { type Check, check } from "../../labs/tour/checks.ts";
import { untilOnHost } from "../nested-host.ts";
import { livesOn, type Trip } from "./trip.ts";
import { DATA_DIR, type XenHost } from "./xen-host.ts";

/** Sojourn's default, which the hosts of this lab have turned off. */
export const SLOWING: MigrateOptions = { ifBusy: ["slow"] };

const CAP_TIMEOUT_MS = 120_000;
/** Keeps each vCPU busy: it copies two files in memory over a third in turn, and notes whether the copy is right. */
const BUSY_VCPUS = `cd /run; for file in a b; do head -c 2000000 /dev/urandom >$file; done
  for cpu in $(seq $(nproc)); do taskset $((1 << cpu - 1)) sh -c '
    until [ -e stop ]; do for file in a b; do
      cp $file $0; [ "$(md5sum <$file)" = "$(md5sum <$0)" ] && echo right$0 || echo wrong$0
    done; done' $cpu >>rounds 2>&1 &
  done`;

type Move = { domain: string; source: XenHost; destination: XenHost };

/** Checks a migration that had to slow its guest. */
export async function checkSlowed({ slowed }: HopReport, move: Move): Promise<Check[]> {
  const cap = await capOf(move.destination, move.domain);
  return [
    check("the guest was slowed", slowed !== undefined && slowed.cpuShare < 1, JSON.stringify(slowed ?? {})),
    check("the cap has not travelled", cap === 0, `${cap} %`),
    await checkNoRemains(move.source),
  ];
}

/** A guest of `--volumes` that is away comes home while all its vCPUs rewrite memory without a rest. */
export async function returnBusy(trip: Trip): Promise<Check[]> {
  const { name: domain, home, away } = trip;
  const { shell } = trip.life!;
  const rounds = (): Promise<string> => shell.ask("sort -u /run/rounds");
  const all = await shell.ask("seq $(nproc) | sed s/^/right/");
  const allWork = (): Promise<unknown> =>
    untilOnHost("each vCPU works", async () => (await rounds()) === all);
  // dom0 shares its only processor with these vCPUs.
  for (const host of [home, away]) await host.must("xl sched-credit2 -d 0 -w 2048");
  shell.type(BUSY_VCPUS);
  await allWork();
  const report = await away.call("migrate", { domain, to: home.name, options: SLOWING });
  const during = await shell.ask("sort -u /run/rounds; : >/run/rounds");
  await allWork();
  shell.type("touch /run/stop");
  return [
    check("each vCPU has read what it wrote", during === all, during),
    ...(await checkSlowed(report, { domain, source: away, destination: home })),
    ...(await livesOn(trip, home)),
  ];
}

/** Begins a migration, and cancels it when Xen shows a cap. The guest must have all its CPU time again. */
export async function cancelSlowed({ domain, source, destination }: Move): Promise<Check[]> {
  const slowed = Promise.withResolvers<void>();
  const onEvent = ({ memoryPass }: MigrationSummary): void => {
    if (memoryPass?.cpuShare !== undefined) slowed.resolve();
  };
  const ended = source
    .call("migrate", { domain, to: destination.name, options: SLOWING }, { onEvent })
    .then(() => "it has moved", messageOf);
  const early = await Promise.race([slowed.promise, ended]);
  if (early !== undefined) return [check("cancel: the guest was slowed", false, early)];
  // Look several times, because the cap is lifted whenever xl falls silent.
  const look = async (): Promise<number | undefined> => (await capOf(source, domain)) || undefined;
  const during = await untilOnHost("Xen shows a cap", look, { timeoutMs: CAP_TIMEOUT_MS }).catch(() => 0);
  await source.call("cancel", { domain });
  await ended;
  const after = await capOf(source, domain);
  return [
    check("cancel: Xen had capped the guest", during > 0, `${during} %`),
    check("cancel: the cap is lifted", after === 0, `${after} %`),
    await checkNoRemains(source),
  ];
}

/** Returns the domain's cap in per cent of a core, 0 if it has none. */
async function capOf(host: XenHost, domain: string): Promise<number> {
  return Number((await host.must(`xl sched-credit2 -d ${domain}`)).trim().split(/\s+/).at(-1));
}

async function checkNoRemains(host: XenHost): Promise<Check> {
  const { output } = await host.run(
    `ls ${DATA_DIR}/run/*/cpu-cap.json 2>/dev/null; pgrep -af sojourn-cap-guard`,
  );
  return check(`${host.name} has neither a cap's note nor its guard process`, output === "", output);
}
