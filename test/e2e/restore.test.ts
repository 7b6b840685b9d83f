/** Tests `sojourn restore` with real daemons, and what backups, replicas and migrations do around it. */

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import {
  chmodSync,
  closeSync,
  cpSync,
  existsSync,
  mkdirSync,
  openSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  truncateSync,
  writeFileSync,
  writeSync,
} from "node:fs";
import { dirname, join } from "node:path";
import { text } from "node:stream/consumers";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type { LastBackup, Restored } from "../../node/contract/api.ts";
import { DomainFolder } from "../../node/hypervisors/domain-folder.ts";
import { QmpConnections } from "../../node/hypervisors/qmp/qmp-connections.ts";
import { THREAD_BYTES_MIN } from "../../storage/blocks/hashing.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { spawnSojourn } from "../node/cli/run-sojourn.ts";
import { QEMU_EXECUTABLE, SECTOR_GUEST_MEMORY_BYTES } from "../node/hypervisors/qemu/sector-guest.ts";
import { lackFor } from "../small-disk.ts";
import { createDomain, expectUnharmed, refusal, sha256, sojourn, sojournJson, vbdPath } from "./hosts.ts";
import { DISK_BYTES, makeImage, qemuImg } from "./qcow2-images.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";

const MIB = 1 << 20;

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;

beforeAll(async () => {
  const qemu = CAN_RUN_QEMU ? { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } } : {};
  cluster = await Cluster.start({ names: ["alpha", "beta"], config: { ...qemu, faults: true } });
  [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
});
afterAll(() => cluster?.stop());

const inFolder = (...names: string[]): string => join(cluster.folder, ...names);

function write(path: string, atMebibytes: number, bytes = MIB): string {
  const fd = openSync(path, "r+");
  writeSync(fd, randomBytes(bytes), 0, bytes, atMebibytes * MIB);
  closeSync(fd);
  return sha256(path);
}

/** Creates a VM on alpha that is off. Its guest only reads its disks, so the test decides what they contain. */
async function createOff(name: string, paths: Record<string, string>): Promise<void> {
  const vbds = Object.entries(paths).map(([name, path]) => ({ name, path }));
  await alpha.call("create", { name, hypervisor: "wasm", memoryBytes: 4 * MIB, vbds, config: "{}" });
  await alpha.call("destroy", { domain: name });
}

function newDisk(name: string, mebibytes = 8): string {
  const path = inFolder("disks", name);
  mkdirSync(dirname(path), { recursive: true });
  writeFileSync(path, randomBytes(2 * MIB));
  truncateSync(path, mebibytes * MIB);
  return path;
}

/** Makes alpha send a point of a VM that is off, and returns its name. */
async function sendPoint(domain: string, keep = 1): Promise<string> {
  const after = Date.now();
  await alpha.call("protect", { domain, host: "beta", everyMs: 3_600_000, keep });
  return untilPoint(domain, after);
}

function untilPoint(domain: string, after: number): Promise<string> {
  return until(`a point of ${domain}`, async () => {
    const [{ point } = { point: undefined }] = await alpha.call("points", { domain });
    return point !== undefined && Date.parse(point.at) >= after ? point.name : undefined;
  });
}

const restore = (host: ClusterHost, ...args: string[]) =>
  sojournJson<Restored>(host, "restore", ...args, "--yes");

test("a running VM goes back to a backup; the replaced state is kept, and a migration sends what changed", async () => {
  const folder = inFolder("of-web");
  await createDomain(beta, "web", { fillBytes: 2 * MIB, vbdBytes: 16 * MIB });
  await beta.call("stop", { domain: "web" });
  await sojournJson(beta, "backup", "web", "--to", folder);
  await beta.call("start", { domain: "web" });
  await beta.call("migrate", { domain: "web", to: "alpha" });
  const disk = await vbdPath(alpha, "web");

  const unasked = await sojourn(alpha, "restore", "web", "--from", folder);
  expect(unasked).toMatchObject({
    code: 2,
    stdout: expect.stringMatching(/It loses:\n {2}- all that it has written/),
  });
  const dry = await sojournJson<Restored>(alpha, "restore", "web", "--from", folder, "--dry-run");
  expect(dry).toMatchObject({
    isDone: false,
    isNew: false,
    notes: [expect.stringContaining("is shut down")],
  });
  await expectUnharmed(alpha, "web");
  await refusal(beta, ["restore", "web", "--from", folder, "--yes"], "COMMANDS_NOT_TAKEN");

  // The copy that the migration has left is no backup of the VM, and must not replace a newer one either.
  expect((await refusal(beta, ["backup", "web", "--to", folder], "BACKUP_REFUSED")).remedy).toContain(
    "--point 1.end",
  );
  await sojournJson(alpha, "backup", "web", "--to", inFolder("newer"));
  const old = ["backup", "web", "--to", inFolder("newer"), "--point", "1.end"];
  expect((await refusal(beta, old, "BACKUP_FOLDER")).message).toContain("is newer than");
  expect((await sojourn(beta, ...old, "--replace-newer")).code).toBe(0);

  const { replaced } = await restore(alpha, "web", "--from", folder);
  expect(await alpha.call("show", { domain: "web" })).toMatchObject({ state: "shutoff" });
  const [restored, before] = [sha256(join(folder, "root.raw")), sha256(join(replaced!, "root.raw"))];
  expect([sha256(disk), readdirSync(dirname(disk)).sort()]).toEqual([
    restored,
    ["replicas-lack.json", "root.raw", "root.sums", "root.written"],
  ]);
  expect(before).not.toBe(restored);

  const hop = await alpha.call("migrate", { domain: "web", to: "beta" });
  expect(hop).toMatchObject({ rung: "bitmaps" });
  expect(sha256(await vbdPath(beta, "web"))).toBe(restored);
  await beta.call("migrate", { domain: "web", to: "alpha" });

  await restore(alpha, "web", "--from", replaced!);
  expect(sha256(disk)).toBe(before);
  await alpha.call("start", { domain: "web" });
  await expectUnharmed(alpha, "web");
  expect(await alpha.call("left-over", { domain: "web" })).toMatchObject([{ path: replaced }, {}]);
  await alpha.call("remove-left-over", { domain: "web" });
  expect(existsSync(dirname(replaced!))).toBe(false);
  await alpha.call("destroy", { domain: "web" });
});

test("after a resize and changes of disks and memory, the VM is as in the backup; the user's file keeps its place", async () => {
  const [root, data, folder] = [newDisk("db-root"), newDisk("db-data"), inFolder("of-db")];
  chmodSync(root, 0o640);
  await createOff("db", { root, data });
  await sojournJson(alpha, "backup", "db", "--to", folder);
  const [rootWas, dataWas] = [readFileSync(root), sha256(data)];
  await alpha.call("resize", { domain: "db", vbd: "root", sizeBytes: 12 * MIB });
  const vbds = [{ name: "logs", sizeBytes: MIB }];
  await alpha.call("set", { domain: "db", removedVbds: ["data"], vbds, memoryBytes: 8 * MIB });
  const written = write(root, 10);
  await sendPoint("db");

  const after = Date.now();
  const { losses, replaced } = await restore(alpha, "db", "--from", folder);
  expect(losses.join("\n")).toMatch(/memory goes from 8MiB to 4MiB.*disk logs is removed/s);
  const shown = await alpha.call("show", { domain: "db" });
  expect(shown).toMatchObject({
    memoryBytes: 4 * MIB,
    vbds: [{ name: "root", sizeBytes: 12 * MIB }, { name: "data" }],
  });
  expect(readFileSync(root).equals(Buffer.concat([rootWas], 12 * MIB))).toBe(true);
  expect(statSync(root).mode & 0o777).toBe(0o640);
  expect(sha256(shown.vbdFiles!.find(({ name }) => name === "data")!.path)).toBe(dataWas);
  expect([sha256(join(replaced!, "root.raw")), existsSync(join(replaced!, "logs.raw"))]).toEqual([
    written,
    true,
  ]);

  await untilPoint("db", after);
  expect((await sojourn(beta, "backup", "db", "--to", folder)).code).toBe(0);
  expect([sha256(join(folder, "root.raw")), sha256(join(folder, "data.raw"))]).toEqual([
    sha256(root),
    dataWas,
  ]);
  await alpha.call("remove-left-over", { domain: "db" });
  expect(readdirSync(dirname(root)).filter((name) => name.startsWith("db-"))).toEqual(["db-data", "db-root"]);

  await alpha.call("unprotect", { domain: "db" });
  const stale = await refusal(beta, ["backup", "db", "--to", folder], "BACKUP_REFUSED");
  expect(stale.message).toContain("gets no more points");
});

test("the old copy of a disk that comes back can be moved away, so that no purge deletes a replaced state", async () => {
  const [domain, data, folder] = ["forum", newDisk("forum-data"), inFolder("of-forum")];
  await createOff(domain, { root: newDisk("forum-root"), data });
  await sojournJson(alpha, "backup", domain, "--to", folder);
  const saved = sha256(data);
  const { replaced } = await restore(alpha, domain, "--from", folder);
  const later = write(data, 1);
  await alpha.call("migrate", { domain, to: "beta" });
  await beta.call("set", { domain, removedVbds: ["data"] });
  await beta.call("migrate", { domain, to: "alpha" });

  const { remedy } = await refusal(alpha, ["restore", domain, "--from", folder, "--yes"], "RESTORE_REFUSED");
  expect(remedy).toContain(`move ${data} away`);
  expect(remedy).toContain("with the VM's other left-over files");
  renameSync(data, `${data}-old`);
  await restore(alpha, domain, "--from", folder);
  expect([existsSync(replaced!), sha256(`${data}-old`)]).toEqual([true, later]);
  await alpha.call("migrate", { domain, to: "beta" });
  const { vbdFiles } = await beta.call("show", { domain });
  expect(sha256(vbdFiles!.find(({ name }) => name === "data")!.path)).toBe(saved);
});

test("a VM goes back to a point that another host keeps; replica and incremental backup follow", async () => {
  // With this size, both hosts hash the disk on a thread.
  const [disk, folder] = [newDisk("mail", THREAD_BYTES_MIN / MIB), inFolder("of-mail")];
  await createOff("mail", { root: disk });
  // The start below sends a point, too, which must not displace the first one.
  const keep = 5;
  const [good, point] = [sha256(disk), await sendPoint("mail", keep)];
  write(disk, 1, 3 * MIB);
  await sendPoint("mail", keep);
  await sojournJson(beta, "backup", "mail", "--to", folder);
  await refusal(alpha, ["restore", "mail", "--point", "1.99", "--yes"], "RESTORE_REFUSED");

  await restore(beta, "mail", "--point", point, "--as", "mail-old");
  expect(sha256(await vbdPath(beta, "mail-old"))).toBe(good);
  await alpha.call("start", { domain: "mail" });
  const after = Date.now();
  const limited = ["--point", point, "--force", "--bandwidth", "20MiB"];
  expect(await restore(alpha, "mail", ...limited)).toMatchObject({ from: "beta", point });
  expect(sha256(disk)).toBe(good);
  await until("the replica has the restored state", async () => {
    const [replica] = await alpha.call("points", { domain: "mail" });
    return replica?.isLast &&
      Date.parse(replica.point!.at) > after &&
      sha256(await vbdPath(beta, "mail")) === good
      ? true
      : undefined;
  });
  expect(await sojournJson(beta, "backup", "mail", "--to", folder)).toHaveProperty("since");
  expect(sha256(join(folder, "root.raw"))).toBe(good);
});

test("a disk that is left out stays as it is through a restore and its undo; a new VM gets an empty one", async () => {
  const [swap, root] = [newDisk("partly-swap", 4), newDisk("partly-root")];
  await createOff("partly", { swap, root });
  const [folder, saved] = [inFolder("of-partly"), sha256(root)];
  await sojournJson(alpha, "backup", "partly", "--to", folder, "--without", "swap");
  expect(existsSync(join(folder, "swap.raw"))).toBe(false);
  const { stderr } = await sojourn(alpha, "backup", "partly", "--to", folder, "--without", "swap,root");
  expect(stderr).toContain("that would leave out all disks");
  await alpha.call("migrate", { domain: "partly", to: "beta" });
  await beta.call("migrate", { domain: "partly", to: "alpha" });
  const [later, { ino }] = [[write(swap, 0), write(root, 0)], statSync(swap)];

  const { notes, replaced } = await restore(alpha, "partly", "--from", folder);
  expect(notes).toContain("the backup has left swap out, so that disk stays as it is now");
  expect([sha256(swap), statSync(swap).ino, sha256(root)]).toEqual([later[0], ino, saved]);
  await restore(alpha, "partly", "--from", replaced!);
  expect([sha256(swap), sha256(root)]).toEqual(later);
  await alpha.call("migrate", { domain: "partly", to: "beta" });
  const filesOn = async (host: ClusterHost, domain: string) =>
    (await host.call("show", { domain }))
      .vbdFiles!.toSorted((a, b) => b.name.localeCompare(a.name))
      .map(({ path }) => path);
  expect((await filesOn(beta, "partly")).map(sha256)).toEqual(later);

  await restore(alpha, "partly", "--from", folder, "--as", "partly-old");
  const [empty, copy] = await filesOn(alpha, "partly-old");
  expect(readFileSync(empty!).equals(Buffer.alloc(4 * MIB))).toBe(true);
  expect(sha256(copy!)).toBe(saved);
});

test.skipIf(!CAN_RUN_QEMU)("a new VM gets an empty qcow2 image of the size that was left out", async () => {
  const [scratch, folder] = [inFolder("disks", "scratch.qcow2"), inFolder("of-scratchy")];
  const vbds = [
    { name: "root", path: newDisk("scratchy-root") },
    { name: "scratch", path: scratch },
  ];
  await qemuImg("create", "-f", "qcow2", scratch, "40M");
  await alpha.call("create", {
    name: "scratchy",
    hypervisor: "qemu",
    memoryBytes: 64 * MIB,
    config: "{}",
    vbds,
  });
  await sojournJson(alpha, "backup", "scratchy", "--to", folder, "--without", "scratch");
  await alpha.call("destroy", { domain: "scratchy" });
  await restore(alpha, "scratchy", "--from", folder, "--as", "scratchy-old");
  const { vbdFiles } = await alpha.call("show", { domain: "scratchy-old" });
  const image = JSON.parse(await qemuImg("info", "--output=json", vbdFiles![1]!.path));
  expect(image).toMatchObject({ format: "qcow2", "virtual-size": 40 * MIB });
});

test("a lost disk file and a lost VM are restored; wrong folders change nothing", async () => {
  const [disk, folder, copy] = [newDisk("wiki"), inFolder("of-wiki"), inFolder("copy-of-wiki")];
  await createOff("wiki", { root: disk });
  await sojournJson(alpha, "backup", "wiki", "--to", folder);
  const good = sha256(disk);
  await refusal(alpha, ["restore", "mail", "--from", folder, "--yes"], "RESTORE_REFUSED");
  await refusal(alpha, ["restore", "wikki", "--from", folder, "--yes"], "RESTORE_REFUSED");
  await refusal(alpha, ["restore", "wiki", "--from", folder, "--as", "mail"], "DOMAIN_EXISTS");
  await refusal(alpha, ["restore", "wiki", "--from", dirname(disk), "--yes"], "RESTORE_FOLDER");
  cpSync(folder, copy, { recursive: true });
  truncateSync(join(copy, "root.raw"), MIB);
  expect((await refusal(alpha, ["restore", "wiki", "--from", copy], "RESTORE_FOLDER")).message).toContain(
    "has only",
  );

  rmSync(disk);
  expect(await restore(alpha, "wiki", "--from", folder)).not.toHaveProperty("replaced");
  expect(sha256(disk)).toBe(good);
  await alpha.call("purge", { domain: "wiki", onlyCopy: true });
  await until("beta knows that wiki is gone", async () =>
    (await beta.call("list", {})).some(({ name, state }) => name === "wiki" && state !== "gone")
      ? undefined
      : true,
  );
  expect(await sojournJson(beta, "restore", "wiki", "--from", folder)).toMatchObject({
    isNew: true,
    isDone: true,
  });
  await beta.call("start", { domain: "wiki" });
  await beta.call("migrate", { domain: "wiki", to: "alpha" });
  expect(sha256(await vbdPath(alpha, "wiki"))).toBe(good);
  await alpha.call("destroy", { domain: "wiki" });
});

test("a backup does not overwrite a VM that only has its former name, or is named like its id", async () => {
  const folder = inFolder("of-blog");
  await createOff("blog", { root: newDisk("blog") });
  await sojournJson(alpha, "backup", "blog", "--to", folder);
  const { domain } = await restore(alpha, "blog", "--from", folder);
  await sojournJson(alpha, "set", "blog", "--name", "journal");
  for (const name of ["blog", domain!.slice(0, 8)]) {
    await createOff(name, { root: newDisk(`other-${name}`) });
    const { code, stderr } = await sojourn(alpha, "restore", name, "--from", folder, "--dry-run");
    const says = name === "blog" ? "sojourn restore journal" : "the backup is of another VM";
    expect.soft([code, stderr]).toEqual([1, expect.stringContaining(says)]);
    expect.soft(await alpha.call("left-over", { domain: name })).toEqual([]);
  }
  await alpha.call("purge", { domain: "journal", onlyCopy: true });
  expect(await restore(alpha, "blog", "--from", folder)).toMatchObject({ isDone: true, isNew: false });
});

test("the VM's host reports the backups that another host has made, also a failed one", async () => {
  const folder = inFolder("of-shop");
  await createOff("shop", { root: newDisk("shop") });
  const point = await sendPoint("shop");
  expect(await alpha.call("show", { domain: "shop" })).not.toHaveProperty("backup");
  await sojournJson(beta, "backup", "shop", "--to", folder);
  const untilBackup = (fits: (backup: LastBackup | undefined) => boolean) =>
    until(
      "alpha knows of it",
      async () => fits((await alpha.call("show", { domain: "shop" })).backup) || undefined,
    );
  await untilBackup((backup) => backup?.last?.point === point && backup.last.folder === undefined);
  expect((await sojourn(beta, "show", "shop")).stdout).toMatch(`, point ${point}, on beta in ${folder}`);
  expect((await sojourn(alpha, "status")).stdout).toMatch(
    /last backup of shop: .* old, point 1\.\d+, on beta/,
  );

  await refusal(beta, ["backup", "shop", "--run", "false"], "BACKUP_CUT_SHORT");
  await untilBackup((backup) => backup?.failure !== undefined);
  expect((await alpha.call("status", {})).wants).toContainEqual(
    expect.objectContaining({ code: "BACKUP_FAILED", isUrgent: true, domain: "shop", host: "beta" }),
  );
  const values = (await alpha.call("metrics", {}))
    .filter(({ name }) => name.startsWith("sojourn_backup_"))
    .map(({ name, samples }) => [name, samples.find(({ labels }) => labels.domain === "shop")?.value]);
  expect(Object.fromEntries(values)).toEqual({
    sojourn_backup_age_seconds: expect.any(Number),
    sojourn_backup_overdue: 0,
    sojourn_backup_failed: 1,
  });
  await sojournJson(beta, "backup", "shop", "--forget");
  await untilBackup((backup) => backup === undefined);

  const longAgo = new Date(Date.now() - 9 * 86_400_000).toISOString();
  await alpha.call("note-backup", { domain: "shop", made: { point, takenAt: longAgo, currentAt: longAgo } });
  expect((await alpha.call("status", {})).wants).toContainEqual(
    expect.objectContaining({ code: "BACKUP_OLD", isUrgent: true, domain: "shop" }),
  );
  await sojournJson(alpha, "backup", "shop", "--forget");
});

test("a backup that is typed on a host without the VM's data is no failed backup", async () => {
  await createOff("solo", { root: newDisk("solo") });
  await until("beta knows of it", async () =>
    (await beta.call("list", {})).find(({ name }) => name === "solo"),
  );
  await refusal(beta, ["backup", "solo", "--to", inFolder("of-solo")], "COMMANDS_NOT_TAKEN");
  const unmounted = ["backup", "solo", "--to", inFolder("unmounted/solo")];
  await refusal(beta, unmounted, "COMMANDS_NOT_TAKEN");
  for (const host of [alpha, beta])
    expect(await host.call("show", { domain: "solo" })).not.toHaveProperty("backup");
  await refusal(alpha, unmounted, "FILE_UNUSABLE");
  expect(await sojourn(alpha, "status")).toMatchObject({
    code: 1,
    stdout: expect.stringContaining("The backup of solo on alpha failed"),
  });
  await sojournJson(alpha, "backup", "solo", "--forget");
});

test("a crash leaves all disks as they were, or all restored", async () => {
  const [paths, folder] = [{ root: newDisk("two-root"), data: newDisk("two-data") }, inFolder("of-two")];
  const hashes = (): string[] => Object.values(paths).map(sha256);
  await createOff("two", paths);
  await sojournJson(alpha, "backup", "two", "--to", folder);
  const [saved, written] = [hashes(), Object.values(paths).map((path) => write(path, 3))];
  for (const [point, expected, kept] of [
    ["restore-before-commit", written, 0],
    ["restore-committed", saved, 1],
  ] as const) {
    await alpha.call("arm-fault", { point, action: "kill" });
    expect((await sojourn(alpha, "restore", "two", "--from", folder, "--yes")).code).not.toBe(0);
    await alpha.kill9();
    await alpha.start();
    expect(hashes()).toEqual(expected);
    expect(readdirSync(dirname(paths.root)).filter((name) => name.includes(".restore-"))).toEqual([]);
    expect(await alpha.call("left-over", { domain: "two" })).toHaveLength(kept);
    expect(await vbdPath(alpha, "two")).toMatch(/two-(?:root|data)$/);
  }
  await cluster.formed();
});

describe.skipIf(!CAN_RUN_QEMU)("the restore of a guest that ignores its power button", () => {
  async function createDeaf(domain: string): Promise<string> {
    const folder = inFolder(`of-${domain}`);
    // The guest finds nothing to boot.
    const vbds = [{ name: "root", sizeBytes: 8 * MIB }];
    await alpha.call("create", {
      name: domain,
      hypervisor: "qemu",
      memoryBytes: 64 * MIB,
      config: "{}",
      vbds,
    });
    await sojournJson(alpha, "backup", domain, "--to", folder);
    return folder;
  }

  /** Returns when the shutdown's job has begun. The button may not have been pressed yet. */
  async function beginRestore(domain: string) {
    const folder = await createDeaf(domain);
    const { guest } = await alpha.call("show", { domain });
    const command = spawnSojourn(["restore", domain, "--from", folder, "--yes"], {
      socketPath: alpha.socketPath,
    });
    const [stdout, stderr, exit] = [text(command.stdout), text(command.stderr), once(command, "exit")];
    await until("the shutdown has begun", async () => {
      const { code } = await alpha.call("plan", { domain }).catch((error) => error);
      return code === "DOMAIN_STOPPING" || undefined;
    });
    return { command, stdout, stderr, exit, pid: guest?.pid as number };
  }

  test("Ctrl-C during the shutdown does not end it", async () => {
    const domain = "slow";
    const { command, stderr, exit, pid } = await beginRestore(domain);
    command.kill("SIGINT");
    expect.soft(await exit).toEqual([130, null]);
    expect.soft(await stderr).toContain("the daemon goes on with the restore");
    process.kill(pid, "SIGTERM");
    await until("the VM is restored", async () => (await alpha.call("left-over", { domain }))[0]);
    await until(
      "the disk is in its place",
      async () => (await vbdPath(alpha, domain)).endsWith(".raw") || undefined,
    );
  });

  test.each(["killed", "destroyed"])("it goes on if the guest is %s, and says so", async (domain) => {
    const { stdout, stderr, exit, pid } = await beginRestore(domain);
    if (domain === "killed") process.kill(pid, "SIGKILL");
    else await alpha.call("destroy", { domain });
    expect([await exit, await stderr]).toEqual([[0, null], ""]);
    expect(await stdout).toMatch(/note: the guest ended before it had shut down.*is restored, and off/s);
    expect(await alpha.call("show", { domain })).toMatchObject({ state: "shutoff" });
  });

  test("a paused guest cannot shut down, and is powered off only with --force", async () => {
    const domain = "paused";
    const folder = await createDeaf(domain);
    const { id } = await alpha.call("show", { domain });
    // QEMU's socket serves one client at a time.
    await alpha.kill9();
    const { controlPath } = new DomainFolder({ runDir: alpha.runDir, id });
    const { client, release } = await new QmpConnections().acquire(controlPath);
    await client.execute("stop");
    release();
    await alpha.start();
    await cluster.formed();

    const { remedy } = await refusal(
      alpha,
      ["restore", domain, "--from", folder, "--yes"],
      "RESTORE_REFUSED",
    );
    expect(remedy).toContain("--force");
    expect(await alpha.call("show", { domain })).toMatchObject({ state: "suspended" });
    expect(await restore(alpha, domain, "--from", folder, "--force")).toMatchObject({ isDone: true });
  });
});

test.skipIf(lackFor("ext4") !== undefined)(
  "a device gets the backup's contents, and its own are kept in a file",
  async () => {
    const folder = inFolder("of-lv");
    const device = execFileSync("losetup", ["--find", "--show", newDisk("lv")], { encoding: "utf8" }).trim();
    try {
      await createOff("lv", { root: device });
      await sojournJson(alpha, "backup", "lv", "--to", folder);
      const [saved, written] = [sha256(device), write(device, 5)];
      const { replaced } = await restore(alpha, "lv", "--from", folder);
      expect([sha256(device), sha256(join(replaced!, "root.raw"))]).toEqual([saved, written]);
      expect(await vbdPath(alpha, "lv")).toBe(device);
      await alpha.call("purge", { domain: "lv", onlyCopy: true });
    } finally {
      execFileSync("losetup", ["--detach", device]);
    }
  },
);

test.skipIf(!CAN_RUN_QEMU || !isInstalled("qemu-img"))(
  "a qcow2 image is enlarged, then restored over its VM and as a clone, which gets another MAC address",
  async () => {
    const [image, folder, mac] = [inFolder("pc.qcow2"), inFolder("of-pc"), "52:54:00:12:34:56"];
    await makeImage(image);
    const config = JSON.stringify({ nics: [{ mac, backend: { type: "user" } }] });
    const vbds = [{ name: "root", path: image }];
    const { domain } = await alpha.call("create", {
      name: "pc",
      hypervisor: "qemu",
      memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
      config,
      vbds,
    });
    await sojournJson(alpha, "backup", "pc", "--to", folder);
    const saved = sha256(join(folder, "root.qcow2"));

    await sojournJson(alpha, "resize", "pc", "root", `${2 * DISK_BYTES}`);
    const enlarged = JSON.parse(await qemuImg("info", "-U", "--output=json", image));
    expect(enlarged).toMatchObject({ "virtual-size": 2 * DISK_BYTES });
    const rowOn = async (host: ClusterHost) =>
      (await host.call("list", {})).find(({ name }) => name === "pc")?.vbds[0];
    expect(await rowOn(alpha)).toMatchObject({ guestBytes: 2 * DISK_BYTES });
    expect((await rowOn(alpha))!.sizeBytes).toBeGreaterThan(2 * DISK_BYTES);
    await until(
      "beta lists the guest's size",
      async () => (await rowOn(beta))?.sizeBytes === 2 * DISK_BYTES || undefined,
    );
    expect((await sojourn(alpha, "resize", "pc", "root", `${DISK_BYTES}`)).stderr).toContain(
      "cannot be shrunk",
    );
    await alpha.call("migrate", { domain, to: "beta" });
    await beta.call("migrate", { domain, to: "alpha" });

    await restore(alpha, "pc", "--from", folder, "--force");
    expect(sha256(image)).toBe(saved);
    expect(JSON.parse(await qemuImg("info", "--output=json", image))).toMatchObject({
      "virtual-size": DISK_BYTES,
    });
    expect(await alpha.call("migrate", { domain, to: "beta" })).toMatchObject({ rung: "bitmaps" });
    await qemuImg("compare", image, await vbdPath(beta, "pc"));
    await beta.call("migrate", { domain, to: "alpha" });
    await alpha.call("start", { domain: "pc" });
    await alpha.call("destroy", { domain: "pc" });

    await restore(beta, "pc", "--from", folder, "--as", "pc2");
    const clone = await beta.call("show", { domain: "pc2" });
    expect(sha256(clone.vbdFiles![0]!.path)).toBe(saved);
    expect(clone.config).toMatch(/"mac":"52:54:00:(?!12:34:56)/);
    expect(await beta.call("start", { domain: "pc2" })).toMatchObject({ state: "running" });
    await beta.call("destroy", { domain: "pc2" });
  },
);
