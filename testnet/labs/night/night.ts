/**
 * `npm run testnet -- night`: one command reboots every host of a busy cluster. No guest may restart or find an error,
 * and each VM must come home with only its changes. Then come the nights that go wrong.
 */

import assert from "node:assert/strict";
import { parseArgs } from "node:util";
import { type Column, formatTable } from "../../../node/cli/output.ts";
import type { HopReport } from "../../../node/contract/api.ts";
import { formatDuration } from "../../../node/system/durations.ts";
import { formatSize } from "../../../node/system/sizes.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { Semaphore } from "../../../storage/queues.ts";
import { until } from "../../harness/waiting.ts";
import { bytesMax } from "../tour/checks.ts";
import { FAULTS, setStage } from "./faults.ts";
import { DISK_BYTES, startLibvirtGuest, startTestGuest, type Vm, verifyAll } from "./guests.ts";
import { HOST_NAMES, Lab, type LabOptions } from "./lab.ts";

export const PARTS = ["reboots", ...Object.keys(FAULTS)];
const NIGHT_OPTIONS = `[${PARTS.join("|")} ...] [--hosts 6] [--vms 30] [--libvirt 3]`;

const NETWORK = "office";

type Sizes = { hosts: number; vms: number; libvirt: number };
type Trip = { vm: Vm; there: HopReport; back: HopReport };

const size = (title: string, of: (trip: Trip) => number): Column<Trip[]> => ({
  title,
  align: "right",
  cell: (trips) => formatSize(trips.reduce((sum, trip) => sum + of(trip), 0)),
});

const COLUMNS: readonly Column<Trip[]>[] = [
  { title: "HOST", cell: ([trip]) => trip!.vm.home.name },
  { title: "VMS", align: "right", cell: ({ length }) => `${length}` },
  size("DISKS", () => DISK_BYTES),
  size("CHANGED", ({ back }) => back.blocksChanged * BLOCK_SIZE_BYTES),
  size("RESENT", ({ back }) => back.blocksResent * BLOCK_SIZE_BYTES),
  size("SENT BACK", ({ back }) => back.diskBytesSent),
  size("MEMORY", ({ back }) => back.memoryBytesSent),
  size("READ TO COMPARE", ({ there, back }) => there.comparedBytes! + back.comparedBytes!),
  {
    title: "LONGEST PAUSE",
    align: "right",
    cell: (trips) =>
      formatDuration(Math.max(...trips.flatMap(({ there, back }) => [there.downtimeMs, back.downtimeMs]))),
  },
];

export const LAB = { options: NIGHT_OPTIONS, run: runNight };

async function runNight(args: readonly string[]): Promise<void> {
  const number = (value: string) => ({ type: "string", default: value }) as const;
  const options = { hosts: number("6"), vms: number("30"), libvirt: number("3") };
  const { values, positionals } = parseArgs({ args: [...args], options, allowPositionals: true });
  const sizes = { hosts: Number(values.hosts), vms: Number(values.vms), libvirt: Number(values.libvirt) };
  const { hosts, vms, libvirt } = sizes;
  const parts = positionals.length > 0 ? positionals : PARTS;
  if (!parts.every((part) => PARTS.includes(part))) throw new Error(`the parts are ${PARTS.join(", ")}`);
  if (
    ![hosts, vms, libvirt].every(Number.isInteger) ||
    hosts < 3 ||
    hosts > HOST_NAMES.length ||
    libvirt > vms
  )
    throw new Error(
      `--hosts takes 3 to ${HOST_NAMES.length}, and --libvirt says how many of the --vms are libvirt's`,
    );
  if (process.getuid?.() !== 0) throw new Error("the night needs root, for its namespaces");
  if (parts.includes("reboots"))
    await inLab({ hosts, hasLibvirt: libvirt > 0 }, (lab) => rebootAll(lab, sizes));
  const faults = Object.entries(FAULTS).filter(([name]) => parts.includes(name));
  if (faults.length === 0) return;
  await inLab({ hosts: 3, hasSmallDisks: true }, async (lab) => {
    const stage = await setStage(lab);
    for (const [name, fault] of faults) {
      await fault(stage);
      await lab.settled();
      await verifyAll(lab, stage.vms, "home");
      process.stdout.write(`right: ${name}: every VM ran on and is home, and no second host went down\n`);
    }
  });
}

async function inLab(options: LabOptions, work: (lab: Lab) => Promise<void>): Promise<void> {
  const say = (text: string): void =>
    void process.stderr.write(`${process.uptime().toFixed(0).padStart(4)} s  ${text}\n`);
  const lab = await Lab.start({ ...options, say });
  try {
    await work(lab);
  } catch (error) {
    say(`the daemons' logs are in ${lab.keepLogs()}`);
    throw error;
  } finally {
    await lab.stop();
  }
}

async function rebootAll(lab: Lab, sizes: Sizes): Promise<void> {
  const vms = await populate(lab, sizes);
  const replicas = await replicasOf(vms);
  for (const [index, machine] of lab.machines.entries()) {
    machine.installHook("reboot");
    if (index % 2 === 0) machine.installHook("maintain");
  }
  await lab.allow("alpha");
  await verifyAll(lab, vms, "home");
  const beganMs = performance.now();
  // alpha goes first, so the run has to outlive the host and the terminal on which it was typed.
  const line = `maintain ${lab.machines.map(({ name }) => name).join(" ")} --yes`;
  await lab.type("alpha", line, -1);
  assert.equal((await lab.settled()).state, "done");
  const time = formatDuration(performance.now() - beganMs);
  await verifyAll(lab, vms, "home");
  const trips = await tripsOf(lab, vms);
  process.stdout.write(formatTable(COLUMNS, [...Map.groupBy(trips, ({ vm }) => vm.home).values()]));
  process.stdout.write(`Background checks of replicas have read ${formatSize(await checkedBytes(lab))}.\n`);
  for (const trip of trips) await checkTrip(trip);
  assert.deepEqual(await replicasOf(vms), replicas);
  for (const [index, { name, reboots, hookRuns }] of lab.machines.entries())
    assert.deepEqual({ name, reboots, hookRuns }, { name, reboots: 1, hookRuns: 1 - (index % 2) });
  process.stdout.write(
    `right: ${sizes.hosts} hosts rebooted in ${time}; all ${vms.length} VMs are home, without a restart or an error\n`,
  );
}

/** Of five VMs, one has failover, one a replica with older points, and one must stay at its site. */
async function populate(lab: Lab, sizes: Sizes): Promise<Vm[]> {
  const { machines, office } = lab;
  const siteOf = (host: string): string => (office.includes(host) ? "office" : "cloud");
  const bridge = office.length > 0 && sizes.libvirt > 0 ? NETWORK : undefined;
  for (const [index, name] of (bridge === undefined ? [] : office).entries())
    await lab.type(name, `network ${index === 0 ? "create" : "attach"} ${NETWORK} --lan br0`);
  for (const { host } of machines) await host.call("label-host", { labels: { site: siteOf(host.name) } });
  const vms: Vm[] = [];
  const add = async (index: number): Promise<void> => {
    const [name, left] = [`vm${index + 1}`, sizes.vms - index - 1];
    const isLibvirt = left < sizes.libvirt;
    const home = machines.at(isLibvirt ? -1 - (left % 3) : index % machines.length)!;
    vms[index] = await (isLibvirt ? startLibvirtGuest(name, home, bridge) : startTestGuest(name, home));
    if (isLibvirt) return;
    const replica = { domain: name, host: machines[(index + 1) % machines.length]!.name, everyMs: 30_000 };
    if (index % 5 < 2) await home.host.call("protect", { ...replica, keep: index % 5 === 0 ? 1 : 4 });
    if (index % 5 === 0) await home.host.call("guard", { domain: name, patience: 3 });
    if (index % 5 === 2)
      await home.host.call("label", { domain: name, requires: { site: siteOf(home.name) } });
  };
  const slots = new Semaphore(machines.length);
  await Promise.all(Array.from({ length: sizes.vms }, (_, index) => slots.run(() => add(index))));
  lab.say(`${vms.length} VMs run on ${machines.length} hosts`);
  return vms;
}

/** Waits until each replica has a recovery point. Returns each VM's replicas, and whether it has failover. */
function replicasOf(vms: readonly Vm[]): Promise<string[]> {
  return Promise.all(
    vms.map(({ name, home }) =>
      until(`the replicas of ${name}`, async () => {
        const { protection = [], restart } = await home.host.call("show", { domain: name });
        if (protection.some(({ point }) => point === undefined)) return undefined;
        return `${name}: ${protection.map(({ hostName }) => hostName)}, failover ${restart !== undefined}`;
      }),
    ),
  );
}

async function tripsOf(lab: Lab, vms: readonly Vm[]): Promise<Trip[]> {
  const lists = await Promise.all(
    lab.machines.map(async ({ name, host }) =>
      (await host.call("migrations", {})).filter(({ fromName }) => fromName === name),
    ),
  );
  return vms.map((vm) => {
    const reports = lists.flat().flatMap(({ name, report }) => (name === vm.name && report) || []);
    const [there, back] = reports.sort((a, b) => a.generation - b.generation);
    assert.equal(reports.length, 2, `${vm.name} has moved ${reports.length} times`);
    return { vm, there: there!, back: back! };
  });
}

async function checkTrip({ vm: { name, home }, there, back }: Trip): Promise<void> {
  for (const { rung, reason, comparedBytes, diskBytesSent, blocksChanged, blocksResent, to } of [
    there,
    back,
  ]) {
    assert.deepEqual([rung, comparedBytes], ["bitmaps", 0], `${name} to ${to}: ${reason}`);
    assert.ok(
      diskBytesSent <= bytesMax(blocksChanged, blocksResent),
      `${name} has sent ${diskBytesSent} bytes to ${to}`,
    );
    assert.ok(
      blocksChanged * BLOCK_SIZE_BYTES < DISK_BYTES / 2,
      `${name} reports more changes than it can have made`,
    );
  }
  const { requires, protection = [] } = await home.host.call("show", { domain: name });
  assert.notEqual(there.to, protection[0]?.hostName, `${name} has moved onto its replica`);
  const { labels } = (await home.host.call("members", {})).find(({ hostName }) => hostName === there.to)!;
  if (requires !== undefined) assert.deepEqual(labels, requires, `${name} has left its site`);
}

async function checkedBytes({ machines }: Lab): Promise<number> {
  const healths = await Promise.all(machines.map(({ host }) => host.call("health", {})));
  return healths.flatMap(({ checks = [] }) => checks).reduce((sum, { readBytes = 0 }) => sum + readBytes, 0);
}
