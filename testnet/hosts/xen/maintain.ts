/**
 * `--maintain`: one `sojourn maintain` reboots both hosts. The host on which it is typed has no hook. The other one's hook
 * restarts the daemon, as an update does, and asks for the reboot.
 */

import type { MaintenanceRun } from "../../../node/contract/api.ts";
import { until, within } from "../../harness/waiting.ts";
import { type Check, check } from "../../labs/tour/checks.ts";
import { hasBooted } from "../nested-host.ts";
import { writeLines } from "./shell.ts";
import { livesOn, type Trip } from "./trip.ts";
import { expectComparison, expectOnlyChanges } from "./way-home.ts";
import { DATA_DIR, type XenHost } from "./xen-host.ts";

const HOOK = `${DATA_DIR}/hooks/maintain`;
const HOOK_LOG = "/var/log/hook.log";
const HOOK_LINES = [
  "#!/bin/sh -e",
  "systemctl restart sojourn",
  `cat /proc/self/cgroup >>${HOOK_LOG}`,
  'touch "$SOJOURN_REBOOT"',
];
const RUN_TIMEOUT_MS = 2 * 3_600_000;
const LOOK_MS = 10_000;

export async function maintainHosts(trips: readonly Trip[]): Promise<Check[]> {
  const { home: first, away: second, say } = trips[0]!;
  const hosts = [first, second];
  await Promise.all(hosts.map((host) => host.must("systemctl start sojourn-domains")));
  await second.must(`${writeLines(HOOK, HOOK_LINES)} && chmod +x ${HOOK} && rm -f ${HOOK_LOG}`);
  await second.call("allow", { host: first.name, maintain: true });
  // The second guest has the other home, so the write to its volume changes another volume group.
  const verdicts = [await expectOnlyChanges(trips[0]!)];
  if (trips[1] !== undefined) verdicts.push(await expectComparison(trips[1]));
  const plan = await first.must("sojourn maintain --yes --detach");
  say(plan);
  const over = new AbortController();
  const rebooted: string[] = [];
  const reboots = hosts.map(async (host) => {
    await host.rebooted(over.signal);
    say(`${host.name} has booted`);
    rebooted.push(host.name);
  });
  const followed = follow(hosts, say);
  const run = await Promise.race([followed, Promise.all(reboots).then(() => followed)]).finally(() =>
    over.abort(),
  );
  await Promise.all(hosts.map(hasBooted));
  const { output: units } = await second.run(`cat ${HOOK_LOG}`);
  const checks = [
    check("the run is done", run.state === "done", run.says),
    check("each host has rebooted", rebooted.join() === `${second.name},${first.name}`, rebooted.join()),
    check("the hook ran once, in a unit of its own", units.match(/sojourn-maintain-/g)?.length === 1, units),
  ];
  if (run.state === "done") for (const verdict of verdicts) checks.push(...(await verdict()));
  for (const trip of trips)
    for (const each of await livesOn(trip, trip.home))
      checks.push({ ...each, name: `${trip.name}: ${each.name}` });
  return checks;
}

/** Asks any host that is up, until the run is over or has stopped. */
function follow(hosts: readonly XenHost[], say: Trip["say"]): Promise<MaintenanceRun> {
  const look = async (): Promise<MaintenanceRun | undefined> => {
    for (const host of hosts) {
      const [run] = await within("an answer", host.call("maintenance-runs", {}), LOOK_MS).catch(() => []);
      if (run === undefined) continue;
      say(run.turns.map(({ hostName, says }) => `${hostName} ${says}`).join("; "));
      return run.state === "running" ? undefined : run;
    }
    return undefined;
  };
  return until("the run ends", look, { timeoutMs: RUN_TIMEOUT_MS, everyMs: LOOK_MS });
}
