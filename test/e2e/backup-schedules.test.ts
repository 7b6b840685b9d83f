/** Tests scheduled backups and their older states with real daemons, and the examples of the manual. Each test goes on from the one before. */

import { execFile, execFileSync } from "node:child_process";
import { existsSync, mkdirSync, readdirSync, readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import { afterAll, beforeAll, expect, test } from "vitest";
import { withoutOutdated } from "../../node/api/backups/backup-places.ts";
import type { BackupScheduled, FolderBackup, Restored } from "../../node/contract/api.ts";
import { localText } from "../../node/system/local-time.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { lackFor, SmallDisk } from "../small-disk.ts";
import { createDomain, FILL_BYTES, refusal, sha256, sojourn, sojournJson, vbdPath } from "./hosts.ts";

const EXAMPLES = [
  ...readFileSync(join(import.meta.dirname, "../../docs/guides/backups.md"), "utf8").matchAll(
    /```sh\n(.*?)```/gs,
  ),
].map(([, text]) => text!);
const example = (part: string): string => EXAMPLES.find((text) => text.includes(part))!;

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;
let top: string;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta"], config: { faults: true } });
  [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  top = join(cluster.folder, "backup");
  mkdirSync(top);
  await createDomain(alpha, "web", { workload: "idle" });
});
afterAll(() => cluster?.stop());

const show = (host: ClusterHost, domain = "web") => host.call("show", { domain });

/** Waits for a good backup that is later than `afterMs`. */
function untilBackup(host: ClusterHost, afterMs: number, domain = "web") {
  return until(`a backup of ${domain} on ${host.name}`, async () => {
    const { backup, backupSchedule } = await show(host, domain);
    const isDone = backupSchedule !== undefined && Date.parse(backupSchedule.nextAt) > Date.now();
    const isNew = backup?.last?.hostName === host.name && Date.parse(backup.last.takenAt) >= afterMs;
    return isDone && isNew && !backup.failure ? backup.last : undefined;
  });
}

function untilFailure(host: ClusterHost, domain = "web") {
  return until("a failed backup", async () =>
    (await host.call("status", {})).wants.find(
      (want) => want.code === "BACKUP_FAILED" && want.domain === domain,
    ),
  );
}

async function runNow(host: ClusterHost, domain = "web") {
  const nowMs = Date.now();
  await host.call("run-backup", { domain });
  return untilBackup(host, nowMs, domain);
}

/** A run logs its end after it has recorded its backup. */
async function readBytesIn(host: ClusterHost): Promise<number> {
  const { point } = (await show(host)).backup!.last!;
  const line = await until("the end of the run", async () =>
    readFileSync(host.logPath, "utf8")
      .split("\n")
      .findLast((each) => each.includes("a scheduled backup is done") && each.includes(point)),
  );
  return JSON.parse(line).readBytes;
}

test("a schedule needs an allowed folder, and only its named options change", async () => {
  const folder = join(top, "web");
  await expect(
    alpha.call("schedule-backup", { domain: "web", folder, everyMs: 60_000 }),
  ).rejects.toMatchObject({ code: "BACKUP_REFUSED" });
  const outside = { domain: "web", folder: `${top}/../x`, everyMs: 60_000 };
  await expect(alpha.call("schedule-backup", outside)).rejects.toThrow("without . and ..");
  const { stdout, stderr } = await sojourn(
    alpha,
    "backup",
    "web",
    "--to",
    folder,
    "--every",
    "1h",
    "--keep",
    "5",
  );
  expect(stdout).toContain(`web is backed up to ${folder} every 1 h; keeps 5`);
  expect(stderr).toContain(
    `if web moves to beta, its backups need \`sojourn allow --folder ${folder}\` there`,
  );
  await untilBackup(alpha, 0);
  expect(await readBytesIn(alpha)).toBeGreaterThanOrEqual(FILL_BYTES);
  await sojournJson(alpha, "label", "web", "tier=gold");
  const { schedule } = await sojournJson<BackupScheduled>(alpha, "backup", "web", "--every", "2h");
  expect(schedule).toMatchObject({ folder, everyMs: 7_200_000, keep: "5" });
  expect(Date.parse(schedule!.nextAt)).toBeGreaterThan(Date.now() + 7_000_000);
  expect((await sojourn(alpha, "backup", "web", "--at", "2:00")).stderr).toContain("whole days");
});

test.each(["folder", "image"])(
  "every host says that the last backup is missing, until its %s is back",
  async (part) => {
    const image = readdirSync(join(top, "web")).find((name) => name.endsWith(".raw"))!;
    const path = join(top, "web", part === "image" ? image : "");
    renameSync(path, join(top, "away"));
    await until("the news", async () => (await beta.call("status", {})).backups?.[0]?.isMissing);
    for (const host of [alpha, beta]) {
      expect((await sojourn(host, "list")).stdout).toMatch(/ago, MISSING/);
      expect((await sojourn(host, "status")).stdout).toContain("it is MISSING");
      expect(await host.call("backups", { domain: "web" })).toEqual([]);
    }
    // 0.6.0 would not read a list with this field.
    expect(readFileSync(join(alpha.dataDir, "last-backups.json"), "utf8")).not.toContain("looked");
    renameSync(join(top, "away"), path);
    await until("the news", async () => !(await show(beta)).backup!.isMissing);
    expect((await sojourn(alpha, "list")).stdout).not.toContain("MISSING");
  },
);

test("the schedule follows its VM, waits for that host's permission, and then reads only the changes", async () => {
  await alpha.call("migrate", { domain: "web", to: "beta" });
  await beta.call("run-backup", { domain: "web" });
  const { remedy, says } = await untilFailure(beta);
  expect(says).toContain("beta does not let schedules write to");
  expect(remedy).toContain(`sojourn allow --folder ${top}/web`);
  await sojournJson(beta, "allow", "--folder", join(top, "web"));
  await runNow(beta);
  expect(await readBytesIn(beta)).toBeLessThan(FILL_BYTES / 2);
  const listings = await alpha.call("backups", { domain: "web" });
  expect(listings).toMatchObject([{ hostName: "beta", folder: join(top, "web"), states: [{}, {}] }]);
  // alpha knows that by itself, so it does not list its own outdated states after the loss of beta.
  const { id } = await show(alpha);
  expect(withoutOutdated(await alpha.call("backups-here", { domain: id }))).toEqual([]);
  expect((await sojourn(alpha, "points", "web")).stdout).toContain(
    localText(listings[0]!.states[0]!.takenAt),
  );
});

test("the backup after a move has all that the guest wrote, also if the VM is off; an older state is restored", async () => {
  await beta.call("migrate", { domain: "web", to: "alpha" });
  await alpha.call("destroy", { domain: "web" });
  const then = sha256(await vbdPath(alpha, "web"));
  const { point } = await runNow(alpha);
  expect(await readBytesIn(alpha)).toBeLessThan(FILL_BYTES / 2);
  expect(sha256(join(top, "web", "root.raw"))).toBe(then);

  await alpha.call("start", { domain: "web" });
  await until("the guest writes", async () => sha256(await vbdPath(alpha, "web")) !== then || undefined);
  const made = await sojournJson<FolderBackup>(alpha, "backup", "web", "--to", join(top, "web"));
  expect(made.olderStates).toHaveLength(3);
  const from = ["--from", join(top, "web"), "--point", point];
  expect(await sojournJson<Restored>(alpha, "restore", "web", ...from, "--force", "--yes")).toMatchObject({
    point,
    isDone: true,
  });
  expect(sha256(await vbdPath(alpha, "web"))).toBe(then);
  await refusal(
    alpha,
    ["restore", "web", "--from", join(top, "web"), "--point", "2020-01-01"],
    "RESTORE_FOLDER",
  );
});

test("a run that was due while the daemon was down is made up", async () => {
  await runNow(alpha);
  await sojournJson(alpha, "backup", "web", "--every", "10s");
  await alpha.kill9();
  const downAtMs = Date.now();
  await alpha.start();
  await untilBackup(alpha, downAtMs);
  await sojournJson(alpha, "backup", "web", "--every", "1d");
});

test("--all covers the VMs without a schedule of their own, and later ones; `end backup` leaves one out", async () => {
  await sojournJson(beta, "allow", "alpha", "--admin");
  const create = (host: ClusterHost, name: string) =>
    host.call("create", {
      name,
      hypervisor: "wasm",
      memoryBytes: 4 << 20,
      vbds: [{ name: "root", sizeBytes: 1 << 20 }],
      config: "{}",
    });
  await create(beta, "db");
  await until("alpha knows db", async () => (await alpha.call("list", {})).some(({ name }) => name === "db"));
  expect((await sojourn(alpha, "list")).stdout).toMatch(/^db .* never$/m);
  const all = ["backup", "--all", "--to", top, "--every", "3d"];
  expect(await sojournJson<BackupScheduled[]>(alpha, ...all)).toMatchObject([
    { name: "db", schedule: { folder: join(top, "db"), isOfAll: true } },
    { name: "web", schedule: { everyMs: 86_400_000 } },
  ]);
  await untilBackup(beta, 0, "db");
  await sojournJson(alpha, "end", "backup", "db");
  await create(beta, "mail");
  await untilBackup(beta, 0, "mail");
  expect(await show(beta, "db")).not.toHaveProperty("backupSchedule");
  expect(existsSync(join(top, "db", "root.raw"))).toBe(true);
  const left = await sojournJson<BackupScheduled[]>(alpha, "backup", "--all", "--off");
  expect(left.filter(({ schedule }) => schedule).map(({ name }) => name)).toEqual(["web"]);
});

test.skipIf(lackFor("ext4"))(
  "a run fails while its folder's disk is not mounted, and writes nothing below it",
  async () => {
    const disk = new SmallDisk("ext4");
    try {
      await sojournJson(alpha, "backup", "db", "--to", join(disk.path, "db"), "--every", "1d");
      await untilBackup(beta, 0, "db");
      execFileSync("umount", [disk.path]);
      await beta.call("run-backup", { domain: "db" });
      expect((await untilFailure(beta, "db")).says).toContain("is not mounted");
      expect(existsSync(join(disk.path, "db"))).toBe(false);
      await sojournJson(alpha, "end", "backup", "db");
    } finally {
      if (!existsSync(join(disk.path, "lost+found")))
        execFileSync("mount", ["-t", "tmpfs", "none", disk.path]);
      disk.remove();
    }
  },
);

test.skipIf(!isInstalled("restic"))(
  "the manual's hook sends the folder to restic, and its failure fails the backup",
  async () => {
    const [hook, settings] = [
      join(alpha.dataDir, "hooks", "post-backup"),
      join(cluster.folder, "restic.env"),
    ];
    const env = {
      PATH: process.env.PATH,
      RESTIC_REPOSITORY: join(cluster.folder, "restic"),
      RESTIC_PASSWORD: "test",
    };
    mkdirSync(join(alpha.dataDir, "hooks"), { recursive: true });
    writeFileSync(settings, `RESTIC_REPOSITORY=${env.RESTIC_REPOSITORY}\nRESTIC_PASSWORD=test\n`);
    writeFileSync(hook, example("exec restic").replace("/etc/sojourn/restic.env", settings), { mode: 0o755 });
    await refusal(alpha, ["backup", "web", "--to", join(top, "web")], "BACKUP_HOOK");
    await untilFailure(alpha);
    const restic = (...words: string[]) => promisify(execFile)("restic", ["--no-cache", ...words], { env });
    await restic("init");
    await runNow(alpha);
    rmSync(hook);
    await restic("restore", "latest", "--tag", "web", "--target", join(cluster.folder, "back"));
    const check = await sojournJson(alpha, "check", "--from", join(cluster.folder, "back", top, "web"));
    expect(check).toMatchObject({ ok: true, history: { keep: "5" } });
  },
);

test.skipIf(lackFor("ext4") || !isInstalled("nbdfuse"))(
  "the manual's commands get one file of an older state back",
  async () => {
    const [work, folder] = [join(cluster.folder, "work"), join(top, "files")];
    const disk = join(work, "disk.img");
    mkdirSync(join(work, "root", "etc"), { recursive: true });
    const format = (text: string): void => {
      writeFileSync(join(work, "root", "etc", "fstab"), text);
      execFileSync("mkfs.ext4", ["-qF", "-d", join(work, "root"), disk, "8M"]);
    };
    format("of last Tuesday");
    await alpha.call("create", {
      name: "files",
      hypervisor: "wasm",
      memoryBytes: 4 << 20,
      vbds: [{ name: "root", path: disk }],
      config: "{}",
    });
    await alpha.call("destroy", { domain: "files" });
    const backUp = () => sojourn(alpha, "backup", "files", "--to", folder, "--keep", "2", "--json");
    const { point } = JSON.parse((await backUp()).stdout);
    format("of today");
    expect((await backUp()).code).toBe(0);

    const bash = (text: string) => promisify(execFile)("bash", ["-ec", text], { cwd: work });
    const serving = bash(
      example("nbdfuse")
        .replace("sojourn", commandLine([]).join(" "))
        .replace("/backup/web", folder)
        .replace("2027-01-05", point),
    );
    await Promise.race([
      serving,
      until("the disk is there", () => existsSync(join(work, "disk", "root")) || undefined),
    ]);
    await bash(example("noload"));
    await serving;
    expect(readFileSync(join(work, "fstab"), "utf8")).toBe("of last Tuesday");
  },
);
