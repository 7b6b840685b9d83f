/** The steps in which `sojourn maintain` reboots both hosts, and disks arrive on new logical volumes. */

import type { HopReport, MaintenanceRun } from "../../../node/contract/api.ts";
import { formatSize } from "../../../node/system/sizes.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { bytesMax } from "../../labs/tour/checks.ts";
import { untilOnHost } from "../nested-host.ts";
import { Guest, IMAGES, SMALL, VOLUME_BYTES } from "./guest.ts";
import type { KvmHost } from "./kvm-host.ts";
import type { Lab } from "./lab.ts";

/** Each host's `libvirt.volumeGroup`. beta has a thin pool. */
export const VOLUME_STORES: Readonly<Record<string, string>> = { alpha: "vg0", beta: "vg0/pool" };

const HOOK_RUNS = "/var/lib/lab-hook-runs";
/** Notes its own unit, and asks for a reboot. */
const HOOK = `#!/bin/sh -e
cat /proc/self/cgroup >>${HOOK_RUNS}
touch "$SOJOURN_REBOOT"`;
/** About what small's disks hold. The guest writes to only a part of that. */
const DATA_BYTES = 34 << 20;
const TURN_TIMEOUT_MS = 1_800_000;

/** beta goes first, so the run has to outlive the host on which it was typed. alpha has no hook. */
export async function maintain(lab: Lab): Promise<void> {
  const [alpha, beta] = lab.hosts;
  const small = new Guest(lab, SMALL);
  await beta.must(
    `rm -f ${HOOK_RUNS}; cd /var/lib/sojourn/hooks && echo '${HOOK}' >maintain && chmod +x maintain`,
  );
  // The new volume gets these extents. The guest would find any of their bytes that Sojourn has left there.
  await alpha.must(
    `lvcreate -qq -y -L ${VOLUME_BYTES}b -n used vg0 && yes | head -c ${VOLUME_BYTES} >/dev/vg0/used && ` +
      "lvremove -qq -y vg0/used",
  );
  await alpha.must("sojourn allow beta --maintain");
  const noteAtHome = await small.writeNote(beta);
  const { bootId } = await small.state(beta);
  const plan = await beta.must("sojourn maintain beta alpha --yes --detach --timeout 2h");
  lab.say(plan);
  lab.expect("maintain: the plan expects no comparison", plan.includes("changes only"), plan);

  const note = await duringReboot(lab, beta, async () => {
    await small.verify(alpha, { when: "maintain, away", note: noteAtHome });
    await expectOnVolume(lab, alpha);
    return small.writeNote(alpha);
  });
  await duringReboot(lab, alpha, async () => {
    const reports = (await beta.ask("migrations", {})).flatMap(
      ({ name, report }) => (name === small.name && report) || [],
    );
    expectCheapReturn(lab, reports.toSorted((a, b) => b.generation - a.generation)[0]!);
    await small.verify(beta, { when: "maintain, at home", note });
  });
  lab.say(await beta.must("sojourn maintain --follow"));

  const after = await small.state(beta);
  lab.expect("maintain: small ran on", after.bootId === bootId, `boot ${bootId}, now ${after.bootId}`);
  const runs = await beta.must(`cat ${HOOK_RUNS}`);
  lab.expect("maintain: the hook ran once, in its own unit", /^\S+\/sojourn-maintain-\S+$/.test(runs), runs);
  const drained = (await beta.ask("members", {})).filter(({ maintenance }) => maintenance !== undefined);
  lab.expect("maintain: no host stays in maintenance", drained.length === 0, JSON.stringify(drained));
}

/** Moves a VM that is off into beta's thin pool. Only its first MiB has data. */
export async function moveToThinPool(lab: Lab): Promise<void> {
  const [alpha, beta] = lab.hosts;
  const file = `${IMAGES}/cold.raw`;
  const xml = `<domain type="kvm">
    <name>cold</name> <memory unit="MiB">64</memory> <os><type machine="pc">hvm</type></os>
    <devices><disk type="file"><driver type="raw"/><source file="${file}"/><target dev="vda"/></disk></devices>
  </domain>`;
  const sum = await alpha.must(
    `umask 077; head -c 1M /dev/urandom >${file} && truncate -s ${VOLUME_BYTES} ${file} && cksum <${file}`,
  );
  await alpha.must(`echo '${xml}' >/tmp/cold.xml && virsh define /tmp/cold.xml`);
  await alpha.must("sojourn create --from-libvirt cold && sojourn migrate cold beta");
  const volume = await beta.must("virsh domblklist cold | grep -o '/dev/vg0/sojourn-.*'");
  const arrived = await beta.must(`cksum <${volume}`);
  lab.expect("thin: the volume has the disk's contents", arrived === sum, `${arrived}, sent: ${sum}`);
  const used = await beta.must(`lvs --noheadings -o segtype,data_percent ${volume}`);
  lab.expect("thin: only the data takes space", /^ *thin +12\.50$/.test(used), used);
}

export async function purgeVolume(lab: Lab): Promise<void> {
  const [alpha, beta] = lab.hosts;
  await alpha.must("sojourn destroy small --purge");
  const { id } = await beta.ask("show", { domain: "small" });
  const volumes = await alpha.must("lvs --noheadings -o lv_name");
  lab.expect("purge: alpha has no volume of small", !volumes.includes(id), volumes);
  await beta.must("sojourn stop small");
}

/** Waits until the run has rebooted the host, which ends its emulator. Calls `look`, and turns the host on again. */
export async function duringReboot<T>(lab: Lab, host: KvmHost, look: () => Promise<T>): Promise<T> {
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
  return look().finally(() => host.boot());
}

/** Checks that small's QEMU has opened a thick volume that Sojourn has made. */
async function expectOnVolume(lab: Lab, host: KvmHost): Promise<void> {
  const [pid] = await new Guest(lab, SMALL).pids(host);
  const volume = await host.must(
    `minor=$(ls -l /proc/${pid}/fd | sed -n 's|.* /dev/dm-||p' | sort -u); ` +
      'lvs --noheadings -o lv_name,segtype -S "lv_kernel_minor=$minor"',
  );
  const isRight = /^ *sojourn-\S+-vdb +linear$/.test(volume);
  lab.expect(`maintain: small runs on a new volume on ${host.name}`, isRight, volume);
}

function expectCheapReturn(lab: Lab, report: HopReport): void {
  const { to, diskBytesSent, blocksChanged, blocksResent, comparedBytes = 0 } = report;
  const changedBytes = blocksChanged * BLOCK_SIZE_BYTES;
  const detail = JSON.stringify(report);
  lab.say(
    `small came home to ${to}: ${formatSize(changedBytes)} changed, ${formatSize(diskBytesSent)} sent, ` +
      `${formatSize(comparedBytes)} read to compare`,
  );
  const isCheap = diskBytesSent <= bytesMax(blocksChanged, blocksResent) && changedBytes < DATA_BYTES / 2;
  lab.expect("maintain: small comes home by its changes", to === "beta" && isCheap, detail);
  lab.expect("maintain: LVM has proved that its volume was not written", comparedBytes === 0, detail);
}
