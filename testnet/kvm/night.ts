/** The steps with the guest `small`: it arrives on logical volumes, and runs on while `sojourn maintain` reboots both hosts. */

import type { HopReport, MaintenancePlan, MaintenanceRun } from "../../node/contract/api.ts";
import { formatSize } from "../../node/system/sizes.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { untilOnHost } from "../nested-host.ts";
import { bytesMax } from "../tour-checks.ts";
import { Guest, SMALL, VOLUME_BYTES } from "./guest.ts";
import type { KvmHost } from "./kvm-host.ts";
import { type Lab, together } from "./lab.ts";
import { migrate } from "./moves.ts";

/** Each host's `libvirt.volumeGroup`. beta has a thin pool. */
export const VOLUME_STORES: Readonly<Record<string, string>> = { alpha: "vg0", beta: "vg0/pool" };

const HOOK_RUNS = "/var/lib/lab-hook-runs";
/** Restarts the daemon as an update of the package does. Then notes its own unit, and asks for a reboot. */
const HOOK = `#!/bin/sh -e
systemctl restart sojourn
cat /proc/self/cgroup >>${HOOK_RUNS}
touch "$SOJOURN_REBOOT"`;
const TURN_TIMEOUT_MS = 1_800_000;

export async function moveToVolume(lab: Lab): Promise<void> {
  const [alpha, beta] = lab.hosts;
  // The new volume gets these extents. The guest would find any of their bytes that Sojourn has left there.
  await alpha.must(
    `lvcreate -qq -y -L ${VOLUME_BYTES}b -n used vg0 && yes | head -c ${VOLUME_BYTES} >/dev/vg0/used && ` +
      "lvremove -qq -y vg0/used",
  );
  await migrate(lab, new Guest(lab, SMALL), "volume");
  await expectOnVolume(lab, alpha, "linear");
  // Without its old files, beta has to make a volume, too.
  await beta.must("sojourn purge small");
}

/** alpha goes first, so the run has to outlive the host on which it was typed. beta has no hook. */
export async function maintain(lab: Lab): Promise<void> {
  const [alpha, beta] = lab.hosts;
  const small = new Guest(lab, SMALL);
  await alpha.must(
    `rm -f ${HOOK_RUNS}; cd /var/lib/sojourn/hooks && echo '${HOOK}' >maintain && chmod +x maintain`,
  );
  await beta.must("sojourn allow alpha --maintain");
  const noteAtHome = await small.writeNote(alpha);
  const { bootId } = await small.state(alpha);
  const plan: MaintenancePlan = await alpha.ask("maintain-plan", { hosts: ["alpha", "beta"] });
  const [trip] = plan.turns[0]?.trips ?? [];
  lab.expect(
    "maintain: the plan counts the volume",
    trip?.rereadBytes === VOLUME_BYTES,
    JSON.stringify(plan),
  );
  lab.say(await alpha.must("sojourn maintain alpha beta --yes --detach"));

  const note = await duringReboot(lab, alpha, async () => {
    await small.verify(beta, { when: "maintain, away", note: noteAtHome });
    await expectOnVolume(lab, beta, "thin");
    return small.writeNote(beta);
  });
  await duringReboot(lab, beta, () => small.verify(alpha, { when: "maintain, at home", note }));
  lab.say(await alpha.must("sojourn maintain --follow"));

  const after = await small.state(alpha);
  lab.expect("maintain: small ran on", after.bootId === bootId, `boot ${bootId}, now ${after.bootId}`);
  const runs = await alpha.must(`cat ${HOOK_RUNS}`);
  lab.expect("maintain: the hook ran once, in its own unit", /^\S+\/sojourn-maintain-\S+$/.test(runs), runs);
  const drained = (await alpha.ask("members", {})).filter(({ maintenance }) => maintenance !== undefined);
  lab.expect("maintain: no host stays in maintenance", drained.length === 0, JSON.stringify(drained));
  const reports = (await beta.ask("migrations", {})).flatMap(
    ({ name, report }) => (name === small.name && report) || [],
  );
  expectCheapReturn(lab, reports.toSorted((a, b) => b.generation - a.generation)[0]!);
}

export async function purgeVolume(lab: Lab): Promise<void> {
  const [alpha, beta] = lab.hosts;
  await beta.must("sojourn purge small");
  const { id } = await alpha.ask("show", { domain: "small" });
  const volumes = await beta.must("lvs --noheadings -o lv_name");
  lab.expect("purge: beta has no volume of small", !volumes.includes(id), volumes);
  await alpha.must("sojourn stop small");
}

/** Waits until the run has rebooted the host, which ends its emulator. Turns it on again, and calls `look` meanwhile. */
async function duringReboot<T>(lab: Lab, host: KvmHost, look: () => Promise<T>): Promise<T> {
  let told = "";
  const isOff = async (): Promise<boolean> => {
    if (!host.isOn) return true;
    const run: MaintenanceRun | undefined = (await lab.other(host).ask("maintenance-runs", {}))[0];
    if (run === undefined) return false;
    const steps = run.turns.map(({ hostName, says }) => `${hostName} ${says}`).join("; ");
    if (run.state !== "running") throw new Error(`${run.says} (${steps})`);
    if (steps !== told) lab.say(steps);
    told = steps;
    return false;
  };
  await untilOnHost(`${host.name} reboots`, isOff, { timeoutMs: TURN_TIMEOUT_MS });
  const looking = look();
  await together<unknown>([looking, host.boot()]);
  return looking;
}

/** Checks that small's QEMU has opened a volume of this type, which Sojourn has made. */
async function expectOnVolume(lab: Lab, host: KvmHost, type: "linear" | "thin"): Promise<void> {
  const [pid] = await new Guest(lab, SMALL).pids(host);
  const volume = await host.must(
    `minor=$(ls -l /proc/${pid}/fd | sed -n 's|.* /dev/dm-||p' | sort -u); ` +
      'lvs --noheadings -o lv_name,segtype -S "lv_kernel_minor=$minor"',
  );
  const isRight = new RegExp(`^ *sojourn-\\S+-vdb +${type}$`).test(volume);
  lab.expect(`small runs on a ${type} volume on ${host.name}`, isRight, volume);
}

function expectCheapReturn(lab: Lab, report: HopReport): void {
  const { to, diskBytesSent, blocksChanged, blocksResent, comparedBytes = 0 } = report;
  const changedBytes = blocksChanged * BLOCK_SIZE_BYTES;
  const detail = JSON.stringify(report);
  lab.say(
    `small came home to ${to}: ${formatSize(changedBytes)} changed, ${formatSize(diskBytesSent)} sent, ` +
      `${formatSize(comparedBytes)} read to compare`,
  );
  const isCheap =
    diskBytesSent <= bytesMax(blocksChanged, blocksResent) && changedBytes < report.bytesAllocated / 2;
  lab.expect("maintain: small comes home by its changes", to === "alpha" && isCheap, detail);
  lab.expect("maintain: only its volume is read whole", comparedBytes === VOLUME_BYTES, detail);
}
