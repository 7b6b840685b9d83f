/**
 * `npm run xen -- --volumes`: xl runs the guests on logical volumes. Sojourn takes them over while they write, and moves
 * and replicates them into the other host's volume group. The first host makes thick volumes, and the second thin ones.
 */

import { messageOf } from "../../protocol/errors.ts";
import { insist, untilOnHost } from "../nested-host.ts";
import { type Check, check } from "../tour-checks.ts";
import { fileOf, startWithXl } from "./guest-domain.ts";
import { consolesOf, DATA_DIR, type XenHost } from "./xen-host.ts";
import type { XenRunOptions } from "./xen-options.ts";
import { bytesAllowed } from "./xen-report.ts";
import type { XenRun } from "./xen-run.ts";

const FAILING_HOOK = "/etc/xen/scripts/vif-post.d/fail.hook";

/** A guest, the host on which xl starts it, and the other host. */
export type Trip = {
  run: XenRun;
  home: XenHost;
  away: XenHost;
  options: XenRunOptions;
  say(what: string): void;
};

/** Each step may assume that the ones before it have passed. */
export const VOLUME_STEPS: Readonly<Record<string, (trip: Trip) => Promise<Check[]>>> = {
  boot: async ({ run, home, options }) => {
    await startWithXl(home, run.guest, options);
    await run.works(home);
    return [];
  },
  "failed create": failedCreate,
  create,
  there: async (trip) => [...(await move(trip, trip.home, trip.away)), await hasVolumes(trip)],
  back: (trip) => move(trip, trip.away, trip.home),
  replica,
  restore,
};

/** Runs one step. Its error becomes a failed check, so that a slow run goes on. */
export async function takeStep(trip: Trip, step: string): Promise<Check[]> {
  const title = `${trip.run.guest.name}: ${step}`;
  trip.say(title);
  const checks = await VOLUME_STEPS[step]!(trip).catch((error) => [
    check("no error", false, messageOf(error)),
  ]);
  return checks.map((each) => ({ ...each, name: `${title}: ${each.name}` }));
}

/** The copy's network card fails, which xl notices only when the guest is suspended. */
async function failedCreate({ run, home }: Trip): Promise<Check[]> {
  const { name } = run.guest;
  await home.must(
    `mkdir -p $(dirname ${FAILING_HOOK}) && echo 'fatal no card' >${FAILING_HOOK} && chmod +x ${FAILING_HOOK}`,
  );
  const { code, output } = await home.run(sojourn(`create --from-xl ${fileOf(run.guest)}`));
  await home.must(`rm -f ${FAILING_HOOK} ${consolesOf(`${name}--incoming`)}`);
  const names = (await home.call("list", {})).map((row) => row.name);
  return [
    check("it is refused", code === 1 && output.includes("stays with xl"), output),
    check("Sojourn has no such VM", !names.includes(name), names.join()),
    ...(await works(run, home)),
  ];
}

async function create({ run, home }: Trip): Promise<Check[]> {
  const { name } = run.guest;
  const said = await home.must(sojourn(`create --from-xl ${fileOf(run.guest)}`));
  await home.must(`rm /var/log/xen/console/guest-${name}.log`);
  const { vbdFiles = [] } = await home.call("show", { domain: name });
  const ways = [...new Set(vbdFiles.map(({ attachment }) => attachment))].join();
  return [
    check("what it says", said.includes("without a reboot"), said),
    check("the kernel tracks its writes", ways === "dm, native", ways),
    ...(await works(run, home)),
    await hasNotBooted(run, home),
  ];
}

async function move({ run, home }: Trip, from: XenHost, to: XenHost): Promise<Check[]> {
  const domain = run.guest.name;
  await to.must(`rm -f ${consolesOf(domain)}`);
  const report = await from.call("migrate", { domain, to: to.name });
  const isSmall = report.rung === "bitmaps" && report.diskBytesSent <= bytesAllowed(report);
  const sent = `${report.rung}, ${report.diskBytesSent} bytes: ${report.reason}`;
  return [
    ...(to === home ? [check("only changes are sent", isSmall, sent)] : []),
    ...(await works(run, to)),
    await hasNotBooted(run, to),
  ];
}

async function replica(trip: Trip): Promise<Check[]> {
  const { run, home, away, say } = trip;
  const domain = run.guest.name;
  await insist(say, () => home.call("protect", { domain, host: away.name, everyMs: 3_600_000 }));
  await untilOnHost("the first point arrives", async () =>
    (await home.call("points", { domain })).some(({ point }) => point !== undefined),
  );
  const { ok, copies } = await home.call("check", { domain });
  await home.call("unprotect", { domain });
  return [check("`check` finds no damage", ok, JSON.stringify(copies)), await hasVolumes(trip)];
}

async function restore({ run, home }: Trip): Promise<Check[]> {
  const domain = run.guest.name;
  const folder = `/srv/backup-${domain}`;
  await home.must(`mkdir -p /srv && ${sojourn(`backup ${domain} --to ${folder}`)}`);
  await home.must(sojourn(`restore ${domain} --from ${folder} --force --yes`));
  await home.must(`rm -f ${consolesOf(domain)}`);
  await home.call("start", { domain });
  await run.works(home);
  return works(run, home);
}

async function works(run: XenRun, host: XenHost): Promise<Check[]> {
  const names = (await host.must(`xl list | grep -o '^${run.guest.name}[^ ]*'`)).trim();
  const errors = await run.verify(host);
  return [
    check("Xen has one such guest", names === run.guest.name, names),
    check("the guest's verification", errors === 0, `${errors} errors`),
  ];
}

async function hasNotBooted({ guest }: XenRun, host: XenHost): Promise<Check> {
  const { code, output } = await host.run(`grep '"type":"ready"' ${consolesOf(guest.name)}`);
  return check("the guest has not booted", code === 1, output);
}

async function hasVolumes({ run, away }: Trip): Promise<Check> {
  const { id, vbds } = await away.call("show", { domain: run.guest.name });
  const { output } = await away.run("lvs --noheadings --options lv_name,segtype vg0");
  const isEach = vbds.every(({ name }) => output.includes(` sojourn-${id}-${name} `));
  return check(`each disk has a logical volume on ${away.name}`, isEach, output);
}

function sojourn(words: string): string {
  return `sojourn ${words} --address ${DATA_DIR}/api.sock`;
}
