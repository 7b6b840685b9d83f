/** Tests `sojourn backup` and `sojourn try` with real daemons, on domains that run and send points meanwhile. */

import { execFileSync } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import {
  existsSync,
  readdirSync,
  readFileSync,
  statSync,
  truncateSync,
  utimesSync,
  writeFileSync,
} from "node:fs";
import { dirname, join } from "node:path";
import { text } from "node:stream/consumers";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type { Backup, TrialReport, TriedCopy } from "../../node/contract/api.ts";
import { WasmHypervisor } from "../../node/test-guest/wasm-hypervisor.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { isRunning, killQuietly, processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { spawnSojourn } from "../node/cli/run-sojourn.ts";
import { QEMU_EXECUTABLE, SECTOR_GUEST_MEMORY_BYTES } from "../node/hypervisors/qemu/sector-guest.ts";
import {
  createDomain,
  expectUnharmed,
  refusal,
  sha256,
  sojourn,
  sojournJson,
  VBD_BYTES,
  vbdPath,
} from "./hosts.ts";
import { DISK_BYTES, makeImage, qemuImg } from "./qcow2-images.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";

type Written = { point: string; since?: string; readBytes: number };

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;
let web: string;
let guests: WasmHypervisor;

beforeAll(async () => {
  const config = CAN_RUN_QEMU ? { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } } : {};
  cluster = await Cluster.start({ names: ["alpha", "beta"], config });
  [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  guests = new WasmHypervisor({ runDir: alpha.runDir });
  ({ id: web } = await createDomain(alpha, "web"));
  await guests.suspend(web);
  await alpha.call("protect", { domain: "web", host: "beta", everyMs: 10_000 });
});
afterAll(() => cluster?.stop());

const inFolder = (...names: string[]): string => join(cluster.folder, ...names);

/** Waits until beta has a point that was taken after this time, and returns its name. */
function untilPoint(after = 0, domain = "web"): Promise<string> {
  return until(`a point of ${domain} from after ${after}`, async () => {
    const [copy] = await alpha.call("points", { domain });
    return copy?.point !== undefined && Date.parse(copy.point.at) > after ? copy.point.name : undefined;
  });
}

/** Lets the suspended guest write a little. Returns the hash of its disk afterwards. */
async function writeSome(): Promise<string> {
  const writes = async (): Promise<number> => (await guests.inspect(web)).writes as number;
  const before = await writes();
  await guests.resume(web);
  await until("the guest writes", async () => ((await writes()) > before + 20 ? true : undefined));
  await guests.suspend(web);
  return sha256(await vbdPath(alpha, "web"));
}

/** Starts a command that goes on until it is ended. Resolves when it has printed `awaited`. */
async function begin(host: ClusterHost, args: string[], awaited: RegExp) {
  const child = spawnSojourn(args, { socketPath: host.socketPath });
  const ended = Promise.all([once(child, "close"), text(child.stderr)]).then(([[code], stderr]) => ({
    code,
    stderr,
  }));
  let printed = "";
  const seen = Promise.withResolvers<void>();
  child.stdout.on("data", (chunk: Buffer) => awaited.test((printed += chunk)) && seen.resolve());
  await Promise.race([seen.promise, ended.then(({ stderr }) => expect.fail(stderr))]);
  return { child, ended, printed };
}

function hashOfExport({ vbds }: Backup): string {
  execFileSync("nbdcopy", [vbds[0]!.uri, inFolder("read.raw")], { stdio: "pipe" });
  return sha256(inFolder("read.raw"));
}

/** The files in beta's folder of running things, without those that are always there. */
function remains(): string[] {
  return readdirSync(beta.runDir).filter((name) => /^(?:try-|backup-|[0-9a-f]{8}-)/.test(name));
}

describe.skipIf(!isInstalled("nbdcopy"))("backup", () => {
  test("a point of a copy stays as it is while newer ones arrive, and the next backup reads only the changes", async () => {
    const [first, atFirst] = [await untilPoint(), sha256(await vbdPath(alpha, "web"))];
    const folder = inFolder("of-copy");
    const whole = await sojournJson<Written>(beta, "backup", "web", "--to", folder);
    expect(sha256(join(folder, "root.raw"))).toBe(atFirst);
    const serving = await begin(beta, ["backup", "web", "--json"], /^}/m);
    const served = JSON.parse(serving.printed) as Backup;
    expect(statSync(served.socketPath).mode & 0o777).toBe(0o600);
    expect(
      JSON.parse(execFileSync("nbdinfo", ["--json", served.vbds[0]!.uri], { encoding: "utf8" })),
    ).toMatchObject({
      exports: [{ is_read_only: true, "export-size": VBD_BYTES }],
    });

    const atSecond = await writeSome();
    expect(await untilPoint(Date.now())).not.toBe(first);
    expect(sha256(await vbdPath(beta, "web"))).toBe(atSecond);
    expect(hashOfExport(served)).toBe(atFirst);
    const older = await sojourn(
      beta,
      "backup",
      "web",
      "--point",
      served.point,
      "--run",
      'nbdcopy "$URI" - | sha256sum',
    );
    expect(older).toMatchObject({ code: 0, stdout: `${atFirst}  -\n` });
    const map = 'nbdinfo --map=x-sojourn:changed --totals --json "$URI"';
    const totals = await sojourn(beta, "backup", "web", "--since", served.point, "--run", map);
    expect(JSON.parse(totals.stdout).map(({ type }: { type: number }) => type)).toEqual([0, 1]);
    serving.child.kill("SIGINT");
    expect(await serving.ended).toEqual({ code: 0, stderr: "" });

    // The copy drops the first backup's point, and its daemon forgets all that is not on disk.
    await beta.restart();
    const atThird = await writeSome();
    await until("the first point is dropped, and the guest's last writes are there", async () => {
      await untilPoint(Date.now());
      return sha256(await vbdPath(beta, "web")) === atThird ? true : undefined;
    });
    const dropped = await sojourn(beta, "backup", "web", "--point", whole.point, "--run", "true");
    expect(dropped.stderr).toContain("POINT_UNKNOWN");
    const next = await sojournJson<Written>(beta, "backup", "web", "--to", folder);
    expect(next.since).toBe(whole.point);
    expect(next.readBytes).toBeLessThan(whole.readBytes / 2);
    expect(sha256(join(folder, "root.raw"))).toBe(atThird);
    expect(readdirSync(folder).sort()).toEqual([
      "backup.json",
      "backup.json.spare",
      "root.raw",
      "root.raw.sums",
    ]);
  });

  test("the domain's own host reads a cut, whole and then the changes, and gives it up for `destroy`", async () => {
    const folder = inFolder("of-own");
    const whole = await sojournJson<Written>(alpha, "backup", "web", "--to", folder);
    const atCut = await writeSome();
    const next = await sojournJson<Written>(alpha, "backup", "web", "--to", folder);
    expect(next.since).toBe(whole.point);
    expect(next.readBytes).toBeLessThan(whole.readBytes / 2);
    expect(sha256(join(folder, "root.raw"))).toBe(atCut);

    const serving = await begin(alpha, ["backup", "web", "--json"], /^}/m);
    expect(await writeSome()).not.toBe(atCut);
    expect(hashOfExport(JSON.parse(serving.printed))).toBe(atCut);
    expect((await sojourn(alpha, "backup", "web", "--run", "true")).code).toBe(0);
    await guests.resume(web);
    await expectUnharmed(alpha, "web");
    await alpha.call("destroy", { domain: "web" });
    expect(await serving.ended).toMatchObject({
      code: 1,
      stderr: expect.stringContaining("BACKUP_CUT_SHORT"),
    });
  });

  test("a domain that is off is read until it starts; a failed backup changes no file of the user", async () => {
    const [folder, disk] = [inFolder("of-off"), await vbdPath(alpha, "web")];
    await alpha.call("destroy", { domain: "web" });
    expect((await sojourn(alpha, "backup", "web", "--to", folder)).code).toBe(0);
    const off = await sojourn(alpha, "backup", "web", "--to", folder);
    expect(off).toMatchObject({ code: 0, stdout: expect.stringContaining("read what has changed since") });
    expect(sha256(join(folder, "root.raw"))).toBe(sha256(disk));
    utimesSync(disk, new Date(), new Date());
    expect(await sojourn(alpha, "backup", "web", "--to", folder)).toMatchObject({
      code: 0,
      stderr: expect.stringContaining("every block counts as changed: the disk root may have changed"),
    });
    await refusal(alpha, ["backup", "web", "--to", dirname(disk)], "BACKUP_FOLDER");
    expect(existsSync(join(dirname(disk), "backup.json"))).toBe(false);
    await refusal(alpha, ["backup", "web", "--run", "false | cat"], "BACKUP_CUT_SHORT");

    // An image that another program has changed is written anew.
    writeFileSync(join(folder, "root.raw"), "fsck was here", { flag: "r+" });
    expect(await sojournJson<Written>(alpha, "backup", "web", "--to", folder)).not.toHaveProperty("since");
    expect(sha256(join(folder, "root.raw"))).toBe(sha256(disk));

    const serving = await begin(alpha, ["backup", "web", "--json"], /^}/m);
    const before = statSync(disk).mtimeMs;
    await alpha.call("start", { domain: "web" });
    await until("the guest writes", async () => (statSync(disk).mtimeMs > before ? true : undefined));
    expect(() => hashOfExport(JSON.parse(serving.printed))).toThrow();
    expect(await serving.ended).toMatchObject({
      code: 1,
      stderr: expect.stringContaining("the VM was started"),
    });
  });
});

describe("try", () => {
  test("another host boots its copy if it allows that; the copy stays, and `status` names one that fails", async () => {
    await alpha.call("unprotect", { domain: "web" });
    const copy = await vbdPath(beta, "web");
    const [hash, files] = [sha256(copy), readdirSync(dirname(copy))];
    const request = ["try", "web", "--on", "beta"];
    await refusal(alpha, request, "COMMANDS_NOT_TAKEN");
    await refusal(alpha, ["try", "web"], "TRIAL_REFUSED");
    await beta.call("allow", { host: "alpha" });
    const { code, stdout } = await sojourn(alpha, ...request, "--expect", "self-check passed");
    expect({ code, stdout }).toEqual({ code: 0, stdout: expect.stringMatching(/of web booted on beta/) });
    expect([sha256(copy), readdirSync(dirname(copy)), remains()]).toEqual([hash, files, []]);

    await sojournJson(alpha, ...request, "--every", "1w", "--expect", "login:", "--for", "1s");
    const [tried] = await until("the scheduled test boot has failed", async () => {
      const rows = await alpha.call("tried", {});
      return rows[0]?.last?.hasBooted === false ? rows : undefined;
    });
    expect(tried).toMatchObject({ name: "web", hostName: "beta", schedule: { everySeconds: 7 * 86_400 } });
    for (const host of [alpha, beta])
      expect((await host.call("status", {})).wants).toContainEqual(
        expect.objectContaining({ code: "COPY_DOES_NOT_BOOT", isUrgent: true, domain: "web", host: "beta" }),
      );
    expect(await sojournJson<TriedCopy>(alpha, ...request, "--off")).not.toHaveProperty("schedule");
    expect((await alpha.call("status", {})).wants.map((want) => want.code)).not.toContain(
      "COPY_DOES_NOT_BOOT",
    );
  });

  test("the guest is no domain, and ends with its command, with its daemon, and after a loss of power", async () => {
    const left = await begin(alpha, ["try", "web", "--on", "beta"], /self-check passed/);
    expect((await beta.call("list", {})).map(({ name, hostName }) => `${name} ${hostName}`)).toEqual([
      "web alpha",
    ]);
    left.child.kill("SIGKILL");
    await until("the guest of a killed command is gone", async () =>
      remains().length === 0 ? true : undefined,
    );

    for (const isShellKilled of [false, true]) {
      const { ended } = await begin(beta, ["try", "web"], /self-check passed/);
      const pids = processesOf(beta.runDir);
      const shells = pids.filter((pid) =>
        readFileSync(`/proc/${pid}/cmdline`, "utf8").includes("sojourn-try"),
      );
      expect([pids.length, shells.length]).toEqual([2, 1]);
      if (isShellKilled) killQuietly(shells[0]!);
      await beta.kill9();
      expect((await ended).code).not.toBe(0);
      if (isShellKilled) await beta.start();
      await until("nothing is left", async () =>
        pids.some(isRunning) || remains().length > 0 ? undefined : true,
      );
      await beta.start();
    }
  });

  test.skipIf(!CAN_RUN_QEMU || !isInstalled("qemu-img"))(
    "a qcow2 image is backed up, QEMU boots its copy, and that guest ends when the domain moves there",
    async () => {
      await cluster.formed();
      await makeImage(inFolder("pc.qcow2"));
      await alpha.call("create", {
        name: "pc",
        hypervisor: "qemu",
        memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
        config: "{}",
        vbds: [{ name: "root", path: inFolder("pc.qcow2") }],
      });
      const folder = inFolder("of-qcow2");
      await sojournJson(alpha, "backup", "pc", "--to", folder);
      expect(await sojournJson<Written>(alpha, "backup", "pc", "--to", folder)).toHaveProperty("since");
      const read = await qemuImg("info", "--output=json", join(folder, "root.qcow2"));
      expect(JSON.parse(read)).toMatchObject({ format: "qcow2", "virtual-size": DISK_BYTES });
      expect(statSync(join(folder, "root.qcow2")).size).toBeLessThan(DISK_BYTES);
      await alpha.call("protect", { domain: "pc", host: "beta", everyMs: 10_000 });
      await untilPoint(0, "pc");

      // A backup gives the vbd of a grown file more room, and still reads only the changes. Points go on, too.
      const roomOf = async (): Promise<number> =>
        (await alpha.call("show", { domain: "pc" })).vbds[0]!.sizeBytes;
      const roomBefore = await roomOf();
      truncateSync(inFolder("pc.qcow2"), statSync(inFolder("pc.qcow2")).size + (128 << 20));
      expect(await sojournJson<Written>(alpha, "backup", "pc", "--to", folder)).toHaveProperty("since");
      expect(await roomOf()).toBeGreaterThan(roomBefore);
      await qemuImg("check", "-r", "leaks", join(folder, "root.qcow2"));
      await untilPoint(Date.now(), "pc");

      const { code, stdout, stderr } = await sojourn(beta, "try", "pc", "--expect", "...", "--json");
      expect({ code, stderr }).toEqual({ code: 0, stderr: expect.stringMatching(/^B/) });
      expect(JSON.parse(stdout) as TrialReport).toMatchObject({
        name: "pc",
        hostName: "beta",
        hasBooted: true,
      });

      const running = Promise.withResolvers<unknown>();
      const trial = beta
        .call("try", { id: randomUUID(), domain: "pc" }, { onEvent: running.resolve })
        .catch((error: unknown) => error);
      await running.promise;
      await alpha.call("migrate", { domain: "pc", to: "beta" });
      expect(await trial).toMatchObject({ code: "TRIAL_CUT_SHORT" });
      expect(remains()).toHaveLength(1);
    },
  );
});
