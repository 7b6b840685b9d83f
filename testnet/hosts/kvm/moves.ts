/** The steps that migrate a guest: plainly, on a network, and while it writes too much memory. */

import type { HopReport } from "../../../node/contract/schemas/migrations.ts";
import { untilOnHost } from "../nested-host.ts";
import { DB, Guest, type GuestKind, PLAIN, WEB } from "./guest.ts";
import type { KvmHost } from "./kvm-host.ts";
import type { Lab } from "./lab.ts";

/** By how many seconds a guest's clock may differ from its host's after a migration. */
const CLOCK_ERROR_S = 2;
const MIGRATION_TIMEOUT_MS = 1_200_000;
/** Rewrites 8 MiB without a rest, by turns with two contents that do not compress. */
const REWRITE =
  "for f in a b; do head -c 8388608 /dev/urandom >/$f; done; " +
  'setsid sh -c "while [ -e /a ]; do for f in a b; do dd if=/\\$f of=/busy bs=1M conv=notrunc; done; done" ' +
  "</dev/null >/dev/null 2>&1 & true";

export async function travel(lab: Lab, kind: GuestKind): Promise<void> {
  const guest = new Guest(lab, kind);
  await migrate(lab, guest, "there");
  const host = await moveBack(lab, guest);
  const { bootId } = await guest.state(host);
  await guest.shell(host, "setsid /sbin/shutdown -r </dev/null >/dev/null 2>&1 & true");
  await guest.untilItAnswers(host, bootId);
  await migrate(lab, guest, "after its reboot");
}

/** Migrates the guest to the host that it came from, and returns that host. */
export async function moveBack(lab: Lab, guest: Guest): Promise<KvmHost> {
  const { host, report } = await migrate(lab, guest, "back");
  expectOnlyChanges(lab, "back", report);
  return host;
}

/** Migrates the guest to the other host, and checks it there. */
export async function migrate(
  lab: Lab,
  guest: Guest,
  when: string,
): Promise<{ host: KvmHost; report: HopReport }> {
  const from = await guest.place();
  const host = lab.other(from);
  const note = await guest.writeNote(from);
  const before = await guest.state(from);
  const report = await typeMigrate(lab, guest, from);
  const { bootId, clockErrorS } = await guest.verify(host, { when, note });
  lab.expect(
    `${when}: ${guest.name} ran on`,
    bootId === before.bootId,
    `boot ${before.bootId}, now ${bootId}`,
  );
  lab.expect(`${when}: ${guest.name}'s clock`, clockErrorS <= CLOCK_ERROR_S, `${clockErrorS} s wrong`);
  return { host, report };
}

/** Moves db there and back on libvirt's default network, while its first host keeps one TCP connection to it. */
export async function travelOnNetwork(lab: Lab): Promise<void> {
  const db = new Guest(lab, DB);
  const home = await db.place();
  const away = lab.other(home);
  for (const other of [WEB, PLAIN].map((kind) => new Guest(lab, kind)))
    if ((await other.pids(away)).length > 0) await migrate(lab, other, "out of the way");
  const note = await db.writeNote(home);
  await home.must("sojourn network create virbr0 --lan virbr0");
  await away.must("sojourn network attach virbr0");
  try {
    const expectAnswer = await db.connect(home);
    await expectAnswer("network: at home");
    await typeMigrate(lab, db, home);
    await expectAnswer("network: away");
    const label = await db.label(away);
    lab.expect("network: db is confined by AppArmor", label.endsWith("(enforce)"), label);
    await away.must("systemctl restart sojourn");
    await expectAnswer("network: during the daemon's restart");
    await untilOnHost(
      `${away.name}'s daemon answers`,
      async () => (await away.run("sojourn list")).code === 0,
    );
    expectOnlyChanges(lab, "network", await typeMigrate(lab, db, away));
    await expectAnswer("network: at home again");
  } finally {
    await home.must("sojourn network remove virbr0 --force");
  }
  const hasItsOwn = async (): Promise<boolean> =>
    (await away.run("ip -4 -o address show dev virbr0")).output.includes("192.168.122.1/");
  await untilOnHost(`${away.name} has its own default network again`, hasItsOwn, { timeoutMs: 120_000 });
  await db.verify(home, { when: "network", note });
}

/** Moves web while it rewrites its memory faster than an emulated host can send it. */
export async function travelBusy(lab: Lab): Promise<void> {
  const web = new Guest(lab, WEB);
  await web.shell(await web.place(), REWRITE);
  try {
    const { host, report } = await migrate(lab, web, "busy");
    lab.expect("busy: web was slowed", report.slowed !== undefined, JSON.stringify(report));
    const limits = await host.must("virsh schedinfo web");
    lab.expect("busy: web has no cap left", /^vcpu_quota *: (-1|0|\d{10,})$/m.test(limits), limits);
  } finally {
    await web.shell(await web.place(), "rm /a /b");
  }
}

async function typeMigrate(lab: Lab, guest: Guest, from: KvmHost): Promise<HopReport> {
  const to = lab.other(from).name;
  const command = `sojourn migrate ${guest.name} ${to} --json 2>/tmp/${guest.name}.err || ! cat /tmp/${guest.name}.err`;
  const output = await from.must(command, { timeoutMs: MIGRATION_TIMEOUT_MS });
  const report = JSON.parse(output) as HopReport;
  lab.say(
    `${guest.name} has moved to ${to} (${report.rung}), with a pause of ${Math.round(report.downtimeMs)} ms`,
  );
  return report;
}

function expectOnlyChanges(lab: Lab, when: string, { domain, rung, layers }: HopReport): void {
  const isOk = rung === "bitmaps" && (layers?.bytesSent ?? 0) === 0;
  lab.expect(`${when}: ${domain} sends only what changed`, isOk, JSON.stringify({ rung, layers }));
}
