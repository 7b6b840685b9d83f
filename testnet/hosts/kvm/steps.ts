/**
 * The steps of `npm run testnet -- kvm`, in their order. They type what the manual says. Each one finds the guests where they are,
 * so it can also run alone on hosts that were kept.
 */

import { basename } from "node:path";
import { insist, makeVolumeGroup, SLOW_HOST_SETTINGS, untilOnHost } from "../nested-host.ts";
import { rememberFiles } from "./audit.ts";
import { DB, Guest, type GuestKind, IMAGES, PLAIN, SMALL, WEB } from "./guest.ts";
import type { KvmHost } from "./kvm-host.ts";
import { type Lab, together } from "./lab.ts";
import { migrate, moveBack, travel, travelBusy, travelOnNetwork } from "./moves.ts";
import { maintain, moveToThinPool, purgeVolume, VOLUME_STORES } from "./night.ts";
import { maintainWithUpdate } from "./night-update.ts";
import { openPorts, undoSetup, visitAppArmor } from "./selinux.ts";
import { withWitness } from "./witness.ts";

export type Step = {
  name: string;
  what: string;
  /** True if no later step makes sense after this one has thrown. */
  isNeeded?: boolean;
  /** True if it runs at the same time as the step before it. Most commands keep only one of the hosts busy. */
  isAlongside?: boolean;
  run: (lab: Lab) => Promise<unknown>;
};

const FIRST_STEPS: readonly Step[] = [
  { name: "boot", what: "installs the package on two new hosts, and boots them", isNeeded: true, run: boot },
  { name: "cluster", what: "forms a cluster", isNeeded: true, run: formCluster },
];

export const STEPS: readonly Step[] = [
  ...FIRST_STEPS,
  { name: "create-small", what: "makes small on beta", run: (lab) => takeOver(lab, SMALL, lab.hosts[1]) },
  { name: "maintain", what: "reboots both hosts with `sojourn maintain`; small runs on", run: maintain },
  {
    name: "night",
    what: "updates Sojourn on both hosts with the guide's hook; small keeps its points",
    run: maintainWithUpdate,
  },
  { name: "thin", what: "moves a VM that is off into beta's thin pool", run: moveToThinPool },
  { name: "purge", what: "shuts small down, and deletes its volume on alpha", run: purgeVolume },
  { name: "create-web", what: "makes web with virt-install", run: (lab) => takeOver(lab, WEB) },
  {
    name: "create-db",
    what: "makes db with virt-install",
    isAlongside: true,
    run: (lab) => takeOver(lab, DB),
  },
  {
    name: "create-plain",
    what: "makes plain, a qemu VM",
    isAlongside: true,
    run: (lab) => new Guest(lab, PLAIN).install(lab.hosts[1]),
  },
  {
    name: "move-web",
    what: "moves web there and back, reboots it, and moves it again",
    run: (lab) => travel(lab, WEB),
  },
  { name: "move-db", what: "does the same with db", isAlongside: true, run: (lab) => travel(lab, DB) },
  {
    name: "move-plain",
    what: "does the same with plain",
    isAlongside: true,
    run: (lab) => travel(lab, PLAIN),
  },
  { name: "network", what: "moves db there and back with an open connection", run: travelOnNetwork },
  { name: "busy", what: "moves web while it writes too much memory", run: travelBusy },
  {
    name: "protect",
    what: "replicates web with --quiesce, and backs up its replica",
    run: (lab) => protect(lab, WEB),
  },
  { name: "try", what: "boots web's replica", run: (lab) => tryReplica(lab, WEB) },
  {
    name: "backup",
    what: "backs up db and plain on their hosts",
    isAlongside: true,
    run: (lab) => backUp(lab, [PLAIN, DB]),
  },
  { name: "update", what: "installs the package again, under the guests", run: update },
  { name: "reboot", what: "reboots both hosts, whose guests shut down and start again", run: reboot },
  { name: "power-cut", what: "cuts the power of web's host; web fails over", run: cutPower },
  { name: "drain", what: "reboots web's host with DRAIN_OPTIONS", run: rebootWithDrain },
  { name: "no-apparmor", what: "moves db to a libvirt without AppArmor, and back", run: leaveAppArmor },
];

export const SELINUX_STEPS: readonly Step[] = [
  ...FIRST_STEPS,
  { name: "undo", what: "undoes `setup` on beta, and repeats it", isNeeded: true, run: undoSetup },
  { name: "install-db", what: "makes db with virt-install", isNeeded: true, run: (lab) => install(lab, DB) },
  { name: "register", what: "registers db", isNeeded: true, run: (lab) => register(lab, DB) },
  {
    name: "there",
    what: "moves db to beta",
    isNeeded: true,
    run: (lab) => migrate(lab, new Guest(lab, DB), "there"),
  },
  { name: "back", what: "moves db back by its changes", run: (lab) => moveBack(lab, new Guest(lab, DB)) },
  { name: "backup", what: "backs db up on its host", run: (lab) => backUp(lab, [DB]) },
  {
    name: "protect",
    what: "replicates db with --quiesce, and backs up its replica",
    run: (lab) => protect(lab, DB),
  },
  { name: "try", what: "boots db's replica", run: (lab) => tryReplica(lab, DB) },
  { name: "apparmor", what: "reboots beta with AppArmor; db moves there, and back", run: visitAppArmor },
];

const WAIT_MS = 300_000;
const TRY_TIMEOUT_MS = 1_200_000;
const LIKE_RHEL = "selinuxenabled && pgrep -x firewalld && pgrep -x virtnetworkd && ! pgrep -x libvirtd";
const TPM_FOLDER = "/var/lib/libvirt/swtpm";

async function boot(lab: Lab): Promise<void> {
  await lab.create();
  await lab.onBoth(async (host) => {
    await makeVolumeGroup(host, "/dev/vdb");
    await host.must("virsh 'net-autostart default; net-start default'");
    await host.must(`test -c /dev/kvm && ${lab.hasSelinux ? LIKE_RHEL : "aa-enabled"}`);
    await rememberFiles(lab, host);
  });
  await lab.hosts[1].must(`lvcreate -qq --size 256M --thinpool ${VOLUME_STORES.beta}`);
  // `virt-install` would define this pool itself, but two of them at once collide there.
  await lab.hosts[0].must(
    `virsh 'pool-define-as images dir --target ${IMAGES}; pool-start images; pool-autostart images'`,
  );
  const versions = "dpkg-query -W libvirt0 qemu-system-x86 apparmor systemd | xargs";
  lab.say(await lab.hosts[0].must(`${versions}; echo Linux $(uname -r)`));
}

async function formCluster(lab: Lab): Promise<void> {
  const [alpha, beta] = lab.hosts;
  await lab.onBoth(async (host) => {
    const settings = { ...SLOW_HOST_SETTINGS, libvirt: { volumeGroup: VOLUME_STORES[host.name] } };
    await host.must(`umask 077; echo '${JSON.stringify(settings)}' >/var/lib/sojourn/config.json`);
    await host.must("mkdir -p /etc/qemu && echo 'allow virbr0' >/etc/qemu/bridge.conf");
    await host.must("sojourn setup --libvirt --yes");
  });
  const start = "systemctl start sojourn sojourn-domains";
  // libvirt probes its QEMU at the first question, which takes a minute. Each host does so while the other one is busy.
  const probe = "virsh domcapabilities --virttype kvm --machine q35 >/dev/null";
  const enter = async (host: KvmHost, command: string): Promise<void> => {
    const advice = await host.must(command);
    if (lab.hasSelinux) await openPorts(host, advice);
  };
  await together([enter(alpha, "sojourn init").then(() => alpha.must(start)), beta.must(probe)]);
  const { token } = JSON.parse(await alpha.must("sojourn invite --json")) as { token: string };
  await insist(lab.say, () => enter(beta, `sojourn join ${token}`));
  await together([beta.must(start), alpha.must(probe)]);
  await lab.onBoth(async (host) => {
    // An idle libvirtd exits after two minutes. Its start takes longer here than `doctor` waits.
    await host.must(probe);
    const { code, output } = await host.run("sojourn doctor");
    lab.expect(`doctor on ${host.name}`, code === 0 && /with Sojourn's hook/.test(output), output);
  });
}

async function installPackage(lab: Lab): Promise<void> {
  const file = await lab.packageFile();
  await lab.onBoth(async (host) => {
    await host.put(file, `/tmp/${basename(file)}`);
    await host.must(`cd /tmp && apt-get install -y --reinstall --allow-downgrades ./${basename(file)}`);
  });
}

/** Only alpha gets guests with a TPM, so the first TPM that beta's libvirt sees is one that Sojourn brings. */
async function takeOver(lab: Lab, kind: GuestKind, host = lab.hosts[0]): Promise<void> {
  await install(lab, kind, host);
  await register(lab, kind);
}

async function install(lab: Lab, kind: GuestKind, host = lab.hosts[0]): Promise<void> {
  await new Guest(lab, kind).install(host);
  await rememberFiles(lab, host);
}

async function register(lab: Lab, kind: GuestKind): Promise<void> {
  const host = await new Guest(lab, kind).place();
  await host.must(`sojourn create --from-libvirt ${kind.name}`);
}

async function protect(lab: Lab, kind: GuestKind): Promise<void> {
  const guest = new Guest(lab, kind);
  const host = await guest.place();
  const note = await guest.writeNote(host);
  await host.must(`sojourn protect ${guest.name} --on ${lab.other(host).name} --every 30s --quiesce`);
  await untilReplicated(guest, lab.other(host), note);
  // The guest could not flush a note if it were still frozen.
  await guest.verify(host, { when: "protect", note: await guest.writeNote(host) });
}

/** Resolves when the note is in a backup of the guest's replica on this host. */
async function untilReplicated(guest: Guest, host: KvmHost, note: string): Promise<void> {
  const script = `sojourn backup ${guest.name} --to /srv/replica && grep -rq ${note} /srv/replica`;
  await untilOnHost(
    `${host.name} gets ${guest.name}'s note`,
    async () => (await host.run(script)).code === 0,
    {
      timeoutMs: WAIT_MS,
    },
  );
}

async function tryReplica(lab: Lab, kind: GuestKind): Promise<void> {
  const guest = new Guest(lab, kind);
  const host = await guest.place();
  const { note, bootId } = await guest.state(host);
  await untilReplicated(guest, lab.other(host), note);
  const command = `sojourn try ${guest.name} --expect "booted with the note ${note}" --for 15m`;
  await lab.other(host).must(command, { timeoutMs: TRY_TIMEOUT_MS });
  const after = await guest.verify(host, { when: "try", note });
  lab.expect(`try: ${guest.name} ran on`, after.bootId === bootId, after.bootId);
  // A recovery point every 30 s takes much of an emulated host's time.
  await host.must(`sojourn protect ${guest.name} --off all`);
}

async function backUp(lab: Lab, kinds: readonly GuestKind[]): Promise<void> {
  for (const guest of kinds.map((kind) => new Guest(lab, kind))) {
    const host = await guest.place();
    const folder = `/srv/backup-${guest.name}`;
    const image = `${folder}/${guest.isOfLibvirt ? "vda" : "root"}.qcow2`;
    const note = await guest.writeNote(host);
    await host.must(`sojourn backup ${guest.name} --to ${folder}`);
    // Leaked clusters (exit code 3) are what a loss of power leaves, too.
    const { code, output } = await host.run(
      `{ qemu-img check ${image} || [ $? = 3 ]; } && qemu-img convert ${image} /tmp/restored && ` +
        `grep -c ${note} /tmp/restored`,
    );
    lab.expect(`backup: ${guest.name}'s image is whole, and has its last note`, code === 0, output);
    await guest.verify(host, { when: "backup", note });
  }
}

type Watched = { guest: Guest; host: KvmHost; note: string; bootId: string };

/** Has each guest that runs on one of these hosts write a note. */
async function watch(lab: Lab, hosts: readonly KvmHost[]): Promise<Watched[]> {
  const watched: Watched[] = [];
  for (const host of hosts) {
    for (const guest of [WEB, DB, PLAIN].map((kind) => new Guest(lab, kind))) {
      if ((await guest.pids(host)).length === 0) continue;
      const note = await guest.writeNote(host);
      watched.push({ guest, host, note, bootId: (await guest.state(host)).bootId });
    }
  }
  if (watched.length === 0) throw new Error("no guest runs");
  return watched;
}

/** Checks that the guests run on `host`, or else where they ran, and have not booted since they were watched. */
async function expectRanOn(
  lab: Lab,
  watched: readonly Watched[],
  when: string,
  host?: KvmHost,
): Promise<void> {
  for (const each of watched) {
    const { bootId } = await each.guest.verify(host ?? each.host, { when, note: each.note });
    lab.expect(
      `${when}: ${each.guest.name} ran on`,
      bootId === each.bootId,
      `boot ${each.bootId}, now ${bootId}`,
    );
  }
}

/** Checks that the guests have booted on their hosts, and how they had ended. */
async function expectBooted(
  lab: Lab,
  watched: readonly Watched[],
  { when, lastEnd }: { when: string; lastEnd: "shutdown" | "crash" },
): Promise<void> {
  for (const { guest, host, note, bootId } of watched) {
    await guest.untilItAnswers(host, bootId);
    const state = await guest.verify(host, { when, note });
    lab.expect(`${when}: ${guest.name} boots after a ${lastEnd}`, state.lastEnd === lastEnd, state.lastEnd);
  }
}

async function update(lab: Lab): Promise<void> {
  const watched = await watch(lab, lab.hosts);
  const daemons = (): Promise<string[]> =>
    lab.onBoth((host) => host.must("systemctl show -P MainPID sojourn"));
  const before = await daemons();
  // Earlier releases left this folder closed on a host that had got a TPM from them.
  await lab.onBoth((host) =>
    host.must(`[ ! -d /var/lib/sojourn/libvirt/firmware ] || chmod 700 ${TPM_FOLDER}`),
  );
  await installPackage(lab);
  const after = await daemons();
  const isNew = after.every((pid, index) => pid !== "0" && pid !== before[index]);
  lab.expect("update: both daemons are new", isNew, `${before.join()} before, ${after.join()} now`);
  await lab.onBoth(async (host) => {
    const script = "sojourn list";
    await untilOnHost(`${host.name}'s daemon answers`, async () => (await host.run(script)).code === 0);
    const hasItsMode = `[ ! -d ${TPM_FOLDER} ] || [ "$(stat -c %a ${TPM_FOLDER})" = 711 ]`;
    const isOpen = async (): Promise<boolean> => (await host.run(hasItsMode)).code === 0;
    await untilOnHost(`${host.name} opens ${TPM_FOLDER} again`, isOpen, { timeoutMs: WAIT_MS });
  });
  await expectRanOn(lab, watched, "update");
}

async function reboot(lab: Lab): Promise<void> {
  const watched = await watch(lab, lab.hosts);
  await lab.onBoth(async (host) => {
    await host.shutDownForReboot();
    await host.boot();
    await expectDrainedFirst(lab, host, "reboot");
    const its = watched.filter((each) => each.host === host);
    await expectBooted(lab, its, { when: "reboot", lastEnd: "shutdown" });
  });
}

/** Checks in the journal of the last shutdown that libvirt's units began to stop only after Sojourn's had ended. */
async function expectDrainedFirst(lab: Lab, host: KvmHost, when: string): Promise<void> {
  const journal = await host.must("journalctl -q -b -1 -o cat _PID=1 JOB_TYPE=stop");
  const drained = journal.indexOf("Stopped sojourn-domains.service");
  const libvirt = journal.search(
    /^Stopp\w+ (?:target )?(?:libvirt-guests|libvirtd|virt-guest-shutdown)\.(?:service|target)/m,
  );
  const detail = journal.split("\n").filter((line) => /sojourn|virt/.test(line));
  lab.expect(`${when}: libvirt stops after the drain`, drained >= 0 && libvirt > drained, detail.join("; "));
}

async function cutPower(lab: Lab): Promise<void> {
  const web = new Guest(lab, WEB);
  const lost = await web.place();
  const heir = lab.other(lost);
  await withWitness(lab, async (witness) => {
    const watched = await watch(lab, [lost]);
    const ofWeb = watched.find(({ guest }) => guest.name === web.name)!;
    await lost.must(
      `sojourn protect web --on ${heir.name} --every 30s --failover --witness ${witness} --patience 5`,
    );
    await untilReplicated(web, heir, ofWeb.note);
    const isReady = async (): Promise<boolean> =>
      /"state": ?"ready"/.test(await heir.must("sojourn show web --json"));
    await untilOnHost(`${heir.name} would take over`, isReady, { timeoutMs: WAIT_MS });
    await lost.cutPower();
    try {
      const hasStarted = async (): Promise<boolean> => (await web.pids(heir)).length > 0;
      // The lease alone takes two minutes, and libvirt nearly as long for the guest's AppArmor profile.
      await untilOnHost(`${heir.name} starts web`, hasStarted);
    } finally {
      await lost.boot();
    }
    const others = watched.filter((each) => each !== ofWeb);
    await expectBooted(lab, [{ ...ofWeb, host: heir }, ...others], { when: "power-cut", lastEnd: "crash" });
    await heir.must("sojourn protect web --no-failover");
    await heir.must(`sojourn revoke ${witness} --yes`);
  });
}

async function rebootWithDrain(lab: Lab): Promise<void> {
  const host = await new Guest(lab, WEB).place();
  const refuge = lab.other(host);
  await host.must(
    `echo 'DRAIN_OPTIONS="--to ${refuge.name}"' >/etc/default/sojourn && sojourn setup --service --yes`,
  );
  const watched = await watch(lab, [host]);
  await host.shutDownForReboot();
  await host.boot();
  await expectRanOn(lab, watched, "drain", refuge);
  await expectDrainedFirst(lab, host, "drain");
  await host.must("rm /etc/default/sojourn");
}

async function leaveAppArmor(lab: Lab): Promise<void> {
  const [db, web] = [new Guest(lab, DB), new Guest(lab, WEB)];
  const bare = lab.other(await db.place());
  if ((await web.pids(bare)).length > 0) await migrate(lab, web, "out of the way");
  const settings = "/etc/libvirt/qemu.conf";
  await bare.must(`echo 'security_driver = "none"' >>${settings} && systemctl restart libvirtd`);
  await migrate(lab, db, "without AppArmor");
  const label = await db.label(bare);
  lab.expect("without AppArmor: db has no profile of its own", !label.startsWith("libvirt-"), label);
  await migrate(lab, db, "back under AppArmor");
  await bare.must(`sed -i '/^security_driver/d' ${settings} && systemctl restart libvirtd`);
}
