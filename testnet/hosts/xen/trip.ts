/** A guest of `--volumes` with its two hosts, and the checks that it has lived through a step. */

import { type Check, check } from "../../labs/tour/checks.ts";
import { untilOnHost } from "../nested-host.ts";
import { GUEST_GROUP } from "./guest-boot.ts";
import type { GuestShell, LanClient } from "./lan-client.ts";
import type { XenHost } from "./xen-host.ts";
import { addressOf, XL_GUESTS, type XlGuestName } from "./xl-guests.ts";

export type Trip = {
  name: XlGuestName;
  /** The host on which xl starts the guest. */
  home: XenHost;
  away: XenHost;
  client: LanClient;
  vlan: number | undefined;
  say(what: string): void;
  /** What is known of the guest since its last boot. */
  life?: { shell: GuestShell; machine: string; blocksWritten: number; filesSum: string };
};

/** Prints what no move may change: the id of the boot, the vCPUs, and the memory that the balloon leaves. */
const MACHINE =
  "cat /proc/sys/kernel/random/boot_id /sys/devices/system/cpu/online; grep MemTotal /proc/meminfo";
const FILES_SUM =
  "echo 1 >/proc/sys/vm/drop_caches; { cat /data/marks; head -c 16384 $boot; } 2>/dev/null | md5sum";
const ADD_MARK = "head -c 20000 /dev/urandom >>/data/marks; sync";
/** The destination's QEMU reads the first block of an HVM guest's disk. This makes sure that it is missing then. */
const REWRITE_BOOT =
  "while sleep 5; do dd if=$boot of=$boot bs=4096 count=1 conv=fsync; done >/dev/null 2>&1 &";
const CONSOLE_TIMEOUT_S = 1800;

/** Waits for the guest's boot at home, and opens the TCP connection that has to last. Returns its files' checksum. */
export async function meet(trip: Trip): Promise<string> {
  const { name, home, client } = trip;
  const { type, targetMib, proof } = XL_GUESTS[name];
  await onConsole(trip, home, { until: "status" });
  if (targetMib !== undefined) {
    await home.must(`xl mem-set ${name} ${targetMib}m`);
    const size = `xl list ${name} | awk 'END { print $3 }'`;
    await untilOnHost("the balloon grows", async () => Number(await home.must(size)) <= targetMib + 1);
  }
  trip.life?.shell.close();
  const shell = client.connect(addressOf(name));
  if (proof !== undefined && (await shell.ask(`${proof}; echo $?`)) !== "0")
    throw new Error(`this fails in the guest: ${proof}`);
  if (type === "hvm") shell.type(`boot=/dev/xvda; ${REWRITE_BOOT}`);
  trip.life = {
    shell,
    machine: await shell.ask(MACHINE),
    blocksWritten: 0,
    filesSum: await shell.ask(FILES_SUM),
  };
  return trip.life.filesSum;
}

/** Checks that the guest runs on this host alone, has not booted, and has all that it wrote. */
export async function livesOn(trip: Trip, host: XenHost): Promise<Check[]> {
  const { name, home, away } = trip;
  const life = trip.life!;
  const before = { ...life };
  const look = `{ xl list; dmsetup ls; } | grep -oE '^(${name}|${GUEST_GROUP}-)\\S*' | xargs`;
  const [here, there] = await Promise.all([host, host === home ? away : home].map((each) => each.must(look)));
  const machine = await life.shell.ask(MACHINE);
  const filesSum = await life.shell.ask(FILES_SUM);
  life.filesSum = await life.shell.ask(`${ADD_MARK}; ${FILES_SUM}`);
  const said = await onConsole(trip, host, { commands: ["status", "verify"], until: "verified" });
  const last = (field: string): number =>
    Number([...said.matchAll(new RegExp(`"${field}":(\\d+)`, "g"))].at(-1)?.[1]);
  life.blocksWritten = last("blocksWritten");
  const found = `${here!.trim()} | ${there!.trim()}`;
  return [
    check(`only ${host.name} has the guest, and no host its volume group`, found === `${name} | `, found),
    check("the same boot answers on the same TCP connection", machine === before.machine, machine),
    check("its files", filesSum === before.filesSum, filesSum),
    check("its blocks and memory", last("errors") === 0, `${last("errors")} errors`),
    check("it still writes", life.blocksWritten > before.blocksWritten, `${life.blocksWritten} blocks`),
  ];
}

/** Types commands for the guest's workload, and returns its output up to a line of the type `until`. */
function onConsole(
  { name }: Trip,
  host: XenHost,
  { commands = [], until }: { commands?: readonly string[]; until: string },
): Promise<string> {
  const port = XL_GUESTS[name].lacksPvDrivers ? "serial/0" : "console";
  const script = [
    `exec 3<>"$(xenstore-read /local/domain/$(xl domid ${name})/${port}/tty)"`,
    ...commands.map((command) => `echo ${command} >&3`),
    `timeout ${CONSOLE_TIMEOUT_S} grep -a -m 1 -B 20 '"type":"${until}"' <&3`,
  ];
  return host.must(script.join(" && "), { timeoutMs: 2000 * CONSOLE_TIMEOUT_S });
}
