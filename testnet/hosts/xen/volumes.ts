/**
 * `npm run testnet -- xen --volumes`: xl runs the guests on logical volumes. Sojourn takes them over while they write, and moves
 * and replicates them into the other host's volume group. The first host makes thick volumes, and the second thin ones.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { bytesMax, type Check, check } from "../../labs/tour/checks.ts";
import { insist, untilOnHost } from "../nested-host.ts";
import { returnBusy } from "./busy.ts";
import { LanClient } from "./lan-client.ts";
import { maintainHosts } from "./maintain.ts";
import { livesOn, meet, type Trip } from "./trip.ts";
import { useVlan } from "./vlan.ts";
import type { XenCluster } from "./xen-cluster.ts";
import { DATA_DIR, type XenHost } from "./xen-host.ts";
import { addressOf, makeXlGuest, RARE_FEATURE, XL_GUESTS, type XlGuestName, xlFileOf } from "./xl-guests.ts";

const FAILING_HOOK = "/etc/xen/scripts/vif-post.d/fail.hook";
const CREATE_TIMEOUT_MS = 3_600_000;

export type VolumeOptions = {
  guests: readonly XlGuestName[];
  only?: readonly string[];
  maintain?: boolean;
  busy?: boolean;
  vlan?: number;
};

type Step = (trips: readonly Trip[]) => Promise<Check[]>;

/** Each step may assume that the ones before it have passed. */
export const VOLUME_STEPS: Readonly<Record<string, Step>> = {
  boot: each((trip) => boot(trip, `xl create -q ${xlFileOf(trip.name)}`)),
  "create-off": each((trip) => boot(trip, sojourn(`create --from-xl ${xlFileOf(trip.name)}`))),
  "failed-create": ([first]) => failedCreate(first!),
  create: each(create),
  there: each(async (trip) => [...(await move(trip, trip.away)), await hasVolumes(trip)]),
  back: each((trip) => move(trip, trip.home)),
  maintain: maintainHosts,
  replica: each(replica),
  restore: each(restore),
  processors: ([first]) => otherProcessor(first!),
  busy: ([first]) => returnBusy(first!),
};

/** The guests begin on the two hosts in turn. A step's error becomes a failed check, so that a slow run goes on. */
export async function onVolumes(
  cluster: XenCluster,
  { options, say }: { options: VolumeOptions; say: Trip["say"] },
): Promise<Check[]> {
  const { hosts } = cluster;
  const client = await LanClient.start(cluster, Object.keys(XL_GUESTS).map(addressOf));
  const trips = options.guests.map((name, index) => {
    return { name, home: hosts[index % 2]!, away: hosts[(index + 1) % 2]!, client, vlan: options.vlan, say };
  });
  if (options.vlan !== undefined) await useVlan(hosts, options.vlan);
  const isWanted: Record<string, boolean> = {
    "create-off": false,
    maintain: !!options.maintain,
    busy: !!options.busy,
  };
  const all = Object.keys(VOLUME_STEPS).filter((step) => isWanted[step] ?? true);
  const checks: Check[] = [];
  for (const step of options.only ?? all) {
    say(step);
    const results = await titled(step, VOLUME_STEPS[step]!(trips));
    for (const { name, ok, detail } of results) say(`${ok ? "ok" : "FAILED"} ${name}: ${detail}`);
    checks.push(...results);
  }
  client.stop();
  return checks;
}

/** The guests take the step at the same time. */
function each(step: (trip: Trip) => Promise<Check[]>): Step {
  return async (trips) => (await Promise.all(trips.map((trip) => titled(trip.name, step(trip))))).flat();
}

async function titled(title: string, work: Promise<Check[]>): Promise<Check[]> {
  const checks = await work.catch((error) => [check("no error", false, messageOf(error))]);
  return checks.map((one) => ({ ...one, name: `${title}: ${one.name}` }));
}

async function boot(trip: Trip, command: string): Promise<Check[]> {
  await makeXlGuest(trip.home, trip.name, trip.vlan);
  await trip.home.must(command);
  await meet(trip);
  return livesOn(trip, trip.home);
}

/** The copy's network card fails, which xl notices only when the guest is suspended. */
async function failedCreate(trip: Trip): Promise<Check[]> {
  const { name, home } = trip;
  await home.must(
    `mkdir -p $(dirname ${FAILING_HOOK}) && echo 'fatal no card' >${FAILING_HOOK} && chmod +x ${FAILING_HOOK}`,
  );
  const { code, output } = await home.run(sojourn(`create --from-xl ${xlFileOf(name)}`));
  await home.must(`rm -f ${FAILING_HOOK}`);
  const names = (await home.call("list", {})).map((row) => row.name);
  return [
    check("it is refused", code === 1 && output.includes("stays with xl"), output),
    check("Sojourn has no such VM", !names.includes(name), names.join()),
    ...(await livesOn(trip, home)),
  ];
}

async function create(trip: Trip): Promise<Check[]> {
  const { name, home } = trip;
  const said = await home.must(sojourn(`create --from-xl ${xlFileOf(name)}`), {
    timeoutMs: CREATE_TIMEOUT_MS,
  });
  const { vbdFiles = [] } = await home.call("show", { domain: name });
  const ways = [...new Set(vbdFiles.map(({ attachment }) => attachment))].join();
  return [
    check("what it says", said.includes("without a reboot"), said),
    check("the kernel tracks its writes", ways === "dm, native", ways),
    ...(await livesOn(trip, home)),
  ];
}

async function move(trip: Trip, to: XenHost): Promise<Check[]> {
  const { name, home, away } = trip;
  const report = await (to === home ? away : home).call("migrate", { domain: name, to: to.name });
  const isSmall =
    report.rung === "bitmaps" && report.diskBytesSent <= bytesMax(report.blocksChanged, report.blocksResent);
  const sent = `${report.rung}, ${report.diskBytesSent} bytes: ${report.reason}`;
  return [
    ...(to === home ? [check("only changes are sent", isSmall, sent)] : []),
    ...(await livesOn(trip, to)),
  ];
}

async function replica(trip: Trip): Promise<Check[]> {
  const { name: domain, home, away, say } = trip;
  await insist(say, () => home.call("protect", { domain, host: away.name, everyMs: 3_600_000 }));
  await untilOnHost("the first point arrives", async () =>
    (await home.call("points", { domain })).some(({ point }) => point !== undefined),
  );
  const { ok, copies } = await home.call("check", { domain });
  await home.call("unprotect", { domain });
  return [check("`check` finds no damage", ok, JSON.stringify(copies)), await hasVolumes(trip)];
}

async function restore(trip: Trip): Promise<Check[]> {
  const { name, home } = trip;
  const folder = `/srv/backup-${name}`;
  const { filesSum } = trip.life!;
  await home.must(`mkdir -p /srv && ${sojourn(`backup ${name} --to ${folder}`)}`);
  // This also changes the guest's files.
  const before = await livesOn(trip, home);
  await home.must(sojourn(`restore ${name} --from ${folder} --force --yes`));
  await home.call("start", { domain: name });
  const restored = await meet(trip);
  return [
    ...before,
    check("it has the files of the backup", restored === filesSum, restored),
    ...(await livesOn(trip, home)),
  ];
}

/** The guest boots with a feature that the other host lacks. Then it follows the refusal's remedy. */
async function otherProcessor(trip: Trip): Promise<Check[]> {
  const { name: domain, home, away } = trip;
  const seesFeatureAfter = async (setting: string): Promise<boolean> => {
    await home.call("stop", { domain });
    trip.say(await home.must(sojourn(`set ${domain} ${setting}`)));
    await home.call("start", { domain });
    await meet(trip);
    return (await trip.life!.shell.ask(`grep -cw ${RARE_FEATURE} /proc/cpuinfo`)) !== "0";
  };
  const sawIt = await seesFeatureAfter(`--config '{"options":{"cpuid":null}}'`);
  const refusal = await home.call("migrate", { domain, to: away.name }).then(() => "it has moved", messageOf);
  const seesIt = await seesFeatureAfter("--cpu-common");
  return [
    check("the move is refused", sawIt && refusal.toLowerCase().includes(`lacks ${RARE_FEATURE},`), refusal),
    check("`set --cpu-common` hides the feature", !seesIt, RARE_FEATURE),
    ...(await move(trip, away)),
  ];
}

async function hasVolumes({ name: domain, away }: Trip): Promise<Check> {
  const { id, vbds } = await away.call("show", { domain });
  const { output } = await away.run(`lvs --noheadings --options lv_name,segtype vg0 | grep ${id}`);
  const isEach = vbds.every(({ name }) => output.includes(` sojourn-${id}-${name} `));
  return check(`each disk has a logical volume on ${away.name}`, isEach, output);
}

function sojourn(words: string): string {
  return `sojourn ${words} --address ${DATA_DIR}/api.sock`;
}
