/** Tests requests that a host must refuse: each gets a code, a message and an exit code, and nothing is changed. */

import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import {
  chmodSync,
  closeSync,
  mkdirSync,
  openSync,
  rmdirSync,
  statfsSync,
  statSync,
  truncateSync,
  utimesSync,
  writeSync,
} from "node:fs";
import { mkdir, open, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, afterEach, beforeAll, describe, expect, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import type { ApiErrorBody } from "../../node/contract/api.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { FaultLog } from "../../testnet/labs/faults/stage.ts";
import { mayMount } from "../privileges.ts";
import {
  createDomain,
  expectUnharmed,
  FILL_BYTES,
  refusal,
  sha256,
  sojourn,
  VBD_BYTES,
  vbdPath,
} from "./hosts.ts";
import { alpha, beta, cluster, startTwoHosts } from "./two-hosts.ts";

/** A folder that every user of this machine can change. */
const OPEN_KERNELS = join(tmpdir(), `sojourn-open-kernels-${process.pid}`);
mkdirSync(OPEN_KERNELS);
chmodSync(OPEN_KERNELS, 0o777);
afterAll(() => rmdirSync(OPEN_KERNELS));
startTwoHosts({ links: "data", config: { qemu: { kernelFolder: OPEN_KERNELS } } });

/**
 * Runs a command, which the destination must refuse. The source's error must contain the destination's code `cause`.
 */
async function refusedBy(cause: string, args: readonly string[]): Promise<ApiErrorBody> {
  const error = await refusal(alpha, args, "MIGRATION_REFUSED");
  expect(error.detail?.cause, error.message).toBe(cause);
  expect(error.message).toContain(cause);
  return error;
}

describe("when a request is wrong", () => {
  beforeAll(async () => {
    await createDomain(alpha, "web");
  });
  afterAll(() => alpha.call("destroy", { domain: "web" }));

  test.each([
    ["an unknown VM", ["migrate", "nobody", "beta"], "DOMAIN_UNKNOWN", "nobody"],
    ["an unknown host", ["migrate", "web", "nowhere"], "HOST_UNKNOWN", "nowhere"],
    [
      "a name that is already used",
      ["create", "web", "--hypervisor", "wasm", "--memory", "8MiB", "--disk", "root=1MiB"],
      "DOMAIN_EXISTS",
      "web",
    ],
    ["cancelling without a migration", ["cancel", "web"], "MIGRATION_UNKNOWN", "web"],
  ])("a request is refused because of %s", async (_what, args, code, named) => {
    const error = await refusal(alpha, args, code);
    expect(error.message).toContain(named);
    await expectUnharmed(alpha, "web");
  });

  test("a new domain with a kernel that every user can change is refused", async () => {
    const domain = { name: "open", hypervisor: "qemu", memoryBytes: 64 << 20 };
    const config = JSON.stringify({ kernel: "vmlinuz" });
    await expect(
      alpha.call("create", { ...domain, config, vbds: [{ name: "root", sizeBytes: 1 << 20 }] }),
    ).rejects.toMatchObject({ code: "KERNELS_UNGUARDED" });
  });

  test("the errors for common mistakes name the domain, file or setting that is wrong", async () => {
    const create = (name: string, ...args: string[]): string[] => [
      "create",
      name,
      "--memory",
      "8MiB",
      ...args,
    ];
    const path = join(cluster.folder, "lent.img");
    closeSync(openSync(path, "w"));
    truncateSync(path, VBD_BYTES);
    expect(
      (await sojourn(alpha, ...create("lent", "--hypervisor", "wasm", "--disk", `root=${path}`))).code,
    ).toBe(0);
    expect((await sojourn(alpha, "stop", "lent")).code).toBe(0);
    await rm(path);
    const mistakes: [args: string[], exitCode: number, said: RegExp][] = [
      [["reboot", "lent"], 1, /: lent is off, and has to be running for this \(DOMAIN_STATE\)/],
      [["resize", "web", "root", "4KiB"], 2, /cannot be shrunk.*\n {2}remedy: see `sojourn resize --help`/],
      [["start", "lent"], 1, /: there is no \S+lent.img \(FILE_MISSING\)\n {2}remedy: put it back/],
      [
        create("x", "--hypervisor", "wasm", "--disk", `root=${cluster.folder}`),
        1,
        /: \S+ cannot be used: .*file nor a block device/,
      ],
      [create("x", "--workload", "nope"), 2, /: the VM's settings cannot be used: workload: .*"web"/],
      [
        ["create", "x", "--hypervisor", "wasm", "--memory", "1KiB"],
        2,
        /: the VM's memory cannot be used: .*at least 4MiB/,
      ],
    ];
    for (const [args, exitCode, said] of mistakes) {
      const { code, stderr } = await sojourn(alpha, ...args);
      expect({ code, stderr }, args.join(" ")).toEqual({
        code: exitCode,
        stderr: expect.stringMatching(said),
      });
    }
  });

  test("an error is shown to users as a sentence, with its code and a remedy", async () => {
    const { code, stdout, stderr } = await sojourn(alpha, "migrate", "web", "nowhere");
    expect({ code, stdout }).toEqual({ code: 1, stdout: "" });
    expect(stderr).toMatch(/^sojourn: no host is called "nowhere" \(HOST_UNKNOWN\)\n {2}remedy: .+\n$/);
  });

  test("the error of a failed pre-migrate hook names the host where the domain stays", async () => {
    const { hooks } = hostPaths(alpha.dataDir);
    await mkdir(hooks, { recursive: true });
    await writeFile(join(hooks, "pre-migrate"), "#!/bin/sh\nexit 1\n", { mode: 0o755 });
    const error = await refusal(alpha, ["migrate", "web", "beta"], "MIGRATION_FAILED");
    await rm(join(hooks, "pre-migrate"));
    expect(error.message).toMatch(/hook pre-migrate.*web stays on alpha$/);
  });

  test("a command for a domain on another host is refused, and the error names that host", async () => {
    const error = await refusal(beta, ["migrate", "web", "alpha"], "COMMANDS_NOT_TAKEN");
    expect(error.remedy).toBe("`sojourn allow beta` on alpha allows it; or run this on alpha");
    await expect(beta.call("migrate", { domain: "web", to: "alpha" })).rejects.toMatchObject({
      code: "DOMAIN_ELSEWHERE",
      message: "web is on alpha",
    });
  });

  test("a second migration of a domain is refused while the first one runs", async () => {
    await cluster.breakLink("alpha", "beta", "cut");
    const first = alpha.call("migrate", { domain: "web", to: "beta" });
    const ended = first.then(() => "ended").catch(() => "failed");
    await until("a migration", async () => (await alpha.call("show", { domain: "web" })).migration);
    await refusal(alpha, ["migrate", "web", "beta"], "MIGRATION_BUSY");
    await refusal(alpha, ["stop", "web"], "MIGRATION_BUSY");
    await refusal(alpha, ["resize", "web", "root", "1GiB"], "MIGRATION_BUSY");
    await cluster.breakLink("alpha", "beta", "heal");
    expect(await ended).toBe("ended");
    await expectUnharmed(beta, "web");
    await beta.call("migrate", { domain: "web", to: "alpha" });
  });
});

describe("when the copy at the destination was changed", () => {
  let replica: string;
  beforeAll(async () => {
    await createDomain(alpha, "old");
    await alpha.call("migrate", { domain: "old", to: "beta" });
    await beta.call("migrate", { domain: "old", to: "alpha" });
    replica = await vbdPath(beta, "old");
  });
  afterAll(() => alpha.call("destroy", { domain: "old" }));

  test.each([
    ["larger", 4096],
    ["smaller", -4096],
  ])("a copy whose vbd is %s is refused and not changed", async (_what, difference) => {
    truncateSync(replica, VBD_BYTES + difference);
    const before = sha256(replica);
    const error = await refusedBy("VBD_SIZE_MISMATCH", ["migrate", "old", "beta"]);
    expect(error.message).toContain(String(VBD_BYTES + difference));
    expect(sha256(replica)).toBe(before);
    expect(statSync(replica).size).toBe(VBD_BYTES + difference);
    await expectUnharmed(alpha, "old");
  });

  test("a migration to a copy that another process has open is refused, and the error names the process", async () => {
    truncateSync(replica, VBD_BYTES);
    const holder = spawn("sh", ["-c", `exec 3<>'${replica}'; echo held; read -r _`], {
      stdio: ["pipe", "pipe", "inherit"],
    });
    await once(holder.stdout, "data");
    try {
      const before = sha256(replica);
      const error = await refusedBy("VBD_BUSY", ["migrate", "old", "beta"]);
      expect(error.message).toContain(String(holder.pid));
      expect(sha256(replica)).toBe(before);
      await expectUnharmed(alpha, "old");
    } finally {
      await ended(holder);
    }
  });

  test("a copy that another program changed is compared by hashes and corrected, even if its times look the same", async () => {
    // First migrate the domain to beta and back, so that beta has a valid copy. Then the change that this test makes
    // is the only thing that is wrong with the copy.
    await alpha.call("migrate", { domain: "old", to: "beta" });
    await beta.call("migrate", { domain: "old", to: "alpha" });
    const { atime, mtime } = statSync(replica);
    const file = await open(replica, "r+");
    await file.write(Buffer.alloc(4096, 0xaa), 0, 4096, FILL_BYTES / 2);
    await file.close();
    utimesSync(replica, atime, mtime);
    expect(statSync(replica).size).toBe(VBD_BYTES);
    const report = await alpha.call("migrate", { domain: "old", to: "beta" });
    expect(report).toMatchObject({
      rung: "hashes",
      reason: expect.stringContaining("modified by someone else"),
    });
    await expectUnharmed(beta, "old");
    const back = await beta.call("migrate", { domain: "old", to: "alpha" });
    expect(back.rung).toBe("bitmaps");
    await expectUnharmed(alpha, "old");
  });
});

const canMount = mayMount();

describe.skipIf(!canMount)("when the destination's disk is full", () => {
  const SIZE_BYTES = 24 * 2 ** 20;
  const ballast = (): string => join(beta.dataDir, "ballast");
  let mounted = false;

  beforeAll(async () => {
    await createDomain(alpha, "big", { workload: "idle" });
    await beta.stop();
    const aside = `${beta.dataDir}.aside`;
    execFileSync("cp", ["-a", beta.dataDir, aside]);
    execFileSync("mount", ["-t", "tmpfs", "-o", `size=${SIZE_BYTES},mode=0700`, "tmpfs", beta.dataDir]);
    mounted = true;
    // Copy only these files: there is no space for the data of the other tests.
    execFileSync("sh", ["-c", `cp -a '${aside}'/*.json '${aside}'/*.key '${beta.dataDir}'`]);
    await beta.start();
    // Wait until the hosts know each other again. Copying may have taken so long that alpha believes beta dead, and
    // alpha would then refuse the migration for the wrong reason.
    await cluster.formed();
  });
  afterEach(() => rm(ballast(), { force: true }));
  afterAll(async () => {
    if (!mounted) return;
    await alpha.call("destroy", { domain: "big" }).catch(() => undefined);
    await beta.stop();
    execFileSync("umount", ["-l", beta.dataDir]);
    await beta.start();
  });

  /**
   * Fills the destination's disk until only `bytes` are free. Other processes use the same disk, so this checks the
   * free space after each write.
   */
  function leave(bytes: number): void {
    const fd = openSync(ballast(), "w");
    const chunk = Buffer.alloc(64 * 1024);
    try {
      for (;;) {
        writeSync(fd, chunk);
        const { bavail, bsize } = statfsSync(beta.dataDir);
        if (bavail * bsize <= bytes) return;
      }
    } catch (error) {
      expect(error).toMatchObject({ code: "ENOSPC" });
    } finally {
      closeSync(fd);
    }
  }

  test("a migration to a full disk is refused, and the error says how much space is needed and how much is free", async () => {
    leave(FILL_BYTES / 2);
    const error = await refusedBy("DESTINATION_FULL", ["migrate", "big", "beta"]);
    expect(error.message).toMatch(/needs \S+B in \/\S+, and has \S+B to spare/);
    const [row] = await alpha.call("plan", { domain: "big" });
    expect(row).toMatchObject({ hostName: "beta", reachable: true, vbds: [] });
    expect(row!.refusal).toMatch(/needs \S+B in \/\S+, and has \S+B to spare/);
    await expectUnharmed(alpha, "big");
  });

  test("if the destination's disk becomes full in pre-copy, the domain runs on at the source, and can migrate later", async () => {
    const log = new FaultLog(alpha);
    // Stop the migration when the first blocks have arrived.
    await alpha.call("arm-fault", { point: "source-precopy", action: "stall:2000:4" });
    const attempt = alpha.call("migrate", { domain: "big", to: "beta" }).then(
      () => undefined,
      (error: ApiErrorBody) => error,
    );
    await log.fired("source-precopy");
    leave(512 * 1024);
    const error = await attempt;
    expect(error).toMatchObject({ code: "MIGRATION_FAILED", exitCode: 1 });
    expect(error!.message).toMatch(/ENOSPC|space/i);
    await expectUnharmed(alpha, "big");
    await rm(ballast());
    const report = await alpha.call("migrate", { domain: "big", to: "beta" });
    expect(report.rung).toBe("hashes");
    expect(report.diskBytesSent).toBeLessThan(FILL_BYTES);
    await expectUnharmed(beta, "big");
    await beta.call("migrate", { domain: "big", to: "alpha" });
  });
});

async function ended(child: ChildProcess): Promise<void> {
  const exit = once(child, "exit");
  child.kill("SIGKILL");
  await exit;
}
