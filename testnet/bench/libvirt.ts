/**
 * `npm run bench -- libvirt`: the pause of an idle libvirt guest with many disks, beside `virsh migrate`. With `--points`:
 * the CPU time of its recovery points. The guest has no operating system. Needs root.
 */

import { writeFile } from "node:fs/promises";
import { Command, Option } from "commander";
import { integer } from "../../node/cli/arguments.ts";
import { median } from "../harness/figures/statistics.ts";
import { argumentsOf, cpuAccountOf, processesWithin } from "../harness/processes.ts";
import { pause } from "../harness/waiting.ts";
import { RELEASES, type Release, unpackLibvirt } from "../hosts/libvirt/host-root.ts";
import { IMAGES } from "../hosts/libvirt/install.ts";
import { byVirsh } from "../hosts/libvirt/journeys.ts";
import { type LibvirtHosts, libvirtLacks } from "../hosts/libvirt/libvirt-hosts.ts";
import { LibvirtStage, NAMES } from "../hosts/libvirt/stage.ts";

type Options = { debian: Release; disks: number; format: string; hops: number; points?: number };

const NAME = "idle";
/** The machine has one PCI bus. */
const DISKS_MAX = 26;
const DAY_MS = 86_400_000;
/** The first points copy the disks, and make Node compile the code. */
const WARM_UP_POINTS = 30;

export async function runLibvirt(argv: readonly string[]): Promise<boolean> {
  const options = new Command("npm run bench -- libvirt")
    .addOption(new Option("--debian <release>", "of the hosts").choices(Object.keys(RELEASES)).default("12"))
    .option("--disks <n>", "how many disks the guest has", integer({ min: 1, max: DISKS_MAX }), 3)
    .addOption(new Option("--format <format>", "of the disks").choices(["raw", "qcow2"]).default("raw"))
    .option("--hops <n>", "how often each program moves the guest", integer({ min: 1 }), 4)
    .option("--points <n>", "instead, measure the CPU time of so many recovery points", integer({ min: 1 }))
    .parse(argv, { from: "user" })
    .opts<Options>();
  await unpackLibvirt(options.debian);
  const lack = libvirtLacks(options.debian);
  if (lack !== undefined) throw new Error(`this benchmark needs ${lack}`);
  const stage = await LibvirtStage.startBare(options.debian, NAME, (hosts) => startGuest(hosts, options));
  try {
    await (options.points === undefined
      ? comparePauses(stage, options.hops)
      : measurePoints(stage, options.points));
    return true;
  } finally {
    await stage.stop();
  }
}

async function startGuest(hosts: LibvirtHosts, { disks, format }: Options): Promise<void> {
  const [host] = NAMES;
  const names = Array.from({ length: disks }, (_, index) => `vd${String.fromCharCode(97 + index)}`);
  const script = names.map((name) => `qemu-img create -q -f ${format} ${IMAGES}/${name} 4M`);
  await hosts.run(host, "sh", "-ec", script.join("\n"));
  const devices = names.map(
    (name) => `<disk type='file' device='disk'>
      <driver name='qemu' type='${format}'/><source file='${IMAGES}/${name}'/><target dev='${name}' bus='virtio'/>
    </disk>`,
  );
  const xml = `<domain type='qemu'>
    <name>${NAME}</name><memory unit='MiB'>64</memory>
    <os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features>
    <devices>${devices.join("")}<serial type='pty'/></devices>
  </domain>`;
  await writeFile(hosts.path(host, "/var/tmp/idle.xml"), xml);
  await hosts.virsh(host, `define /var/tmp/idle.xml; start ${NAME}`);
}

async function comparePauses(stage: LibvirtStage, hops: number): Promise<void> {
  const theirs = await byVirsh(stage, hops, console.log);
  await stage.takeOver();
  const ours: number[] = [];
  for (let hop = 0; hop < hops; hop++) {
    const { pauseMs } = await stage.hop();
    console.log(`to ${stage.at.name} by Sojourn: pause ${Math.round(pauseMs)} ms`);
    ours.push(pauseMs);
  }
  const [own, other] = [median(ours), median(theirs)];
  console.log(`median pause: ${Math.round(own)} ms, and ${Math.round(other)} ms by virsh migrate`);
  console.log(`Sojourn ÷ virsh: ${(own / other).toFixed(2)}`);
}

/** Measures all processes of both hosts, and subtracts what they use in the same time at rest. */
async function measurePoints(stage: LibvirtStage, points: number): Promise<void> {
  const { at, other } = stage;
  const send = async (count: number): Promise<void> => {
    for (let sent = 0; sent < count; sent++) await at.call("send-points", { domain: NAME });
  };
  await stage.takeOver();
  await at.call("protect", { domain: NAME, host: other.name, everyMs: DAY_MS });
  await send(WARM_UP_POINTS);
  const beganMs = performance.now();
  const withPoints = await cpuSecondsDuring(stage, () => send(points));
  const tookMs = performance.now() - beganMs;
  const atRest = await cpuSecondsDuring(stage, () => pause(tookMs));
  let total = 0;
  for (const [name, seconds] of withPoints) {
    const each = (seconds - (atRest.get(name) ?? 0)) / points;
    console.log(`${name.padEnd(24)}${each.toFixed(3)}`);
    total += each;
  }
  console.log(`CPU seconds for each of ${points} points of an unchanged VM: ${total.toFixed(3)}`);
}

async function cpuSecondsDuring(
  stage: LibvirtStage,
  work: () => Promise<void>,
): Promise<Map<string, number>> {
  const before = cpuSeconds(stage);
  await work();
  return new Map([...cpuSeconds(stage)].map(([name, seconds]) => [name, seconds - (before.get(name) ?? 0)]));
}

/** Returns the CPU time so far by host and program. It includes children that have ended. */
function cpuSeconds({ hosts, libvirt }: LibvirtStage): Map<string, number> {
  const all = new Map<string, number>();
  for (const host of hosts) {
    const [control, ...others] = host.pids();
    const programOf = (pid: number): string => {
      if (pid === control) return "control process";
      if (others.includes(pid)) return "data process";
      return argumentsOf(pid)[0]?.includes("qemu-system") ? "QEMU" : "libvirt";
    };
    for (const pid of processesWithin(libvirt.namespace(host.name))) {
      const { seconds = 0, endedChildrenSeconds = 0 } = cpuAccountOf(pid) ?? {};
      const name = `${host.name}: ${programOf(pid)}`;
      all.set(name, (all.get(name) ?? 0) + seconds + endedChildrenSeconds);
    }
  }
  return all;
}
