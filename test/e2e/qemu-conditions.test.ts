/**
 * Tests faults during the migration of a QEMU domain: its QEMU or a daemon is killed at a step, a disk is full,
 * or a disk was resized.
 */

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir, rm, stat, statfs, truncate, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import type { FaultPoint } from "../../node/errors/fault-points.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { isRunning } from "../../testnet/harness/processes.ts";
import { until, within } from "../../testnet/harness/waiting.ts";
import { FaultLog } from "../../testnet/labs/faults/stage.ts";
import { mayMount } from "../privileges.ts";
import { variants } from "../seeded.ts";
import { CAN_RUN_QEMU, SectorStage, VBD_BYTES } from "./sector-stage.ts";

type HostName = "alpha" | "beta";
/**
 * Where the domain may be after the fault, and whether it runs there or has crashed. It crashes if its memory was
 * lost with the killed QEMU.
 */
type End = Partial<Record<HostName, "running" | "crashed">>;

/** The points between the handover and the guest's first instruction at the destination. */
const BEFORE_IT_RUNS: FaultPoint[] = ["destination-handover-received", "destination-owner-persisted"];

/** Draws one of the points at which a kill has the same result. */
function oneOf<const Result>(points: readonly FaultPoint[], result: Result): [FaultPoint, Result][] {
  return variants(points).map((point) => [point, result]);
}

/**
 * The points of a migration at which a test kills a QEMU, each with the allowed results. The test kills the QEMU on
 * the host that has reached the point. While the domain is frozen, two results are allowed, because the last part of
 * its memory may or may not have been sent before the kill.
 */
const KILLS: [FaultPoint, End][] = [
  ...variants<[FaultPoint, End]>([
    ["source-memory-copy", { alpha: "crashed" }],
    ["source-precopy", { alpha: "crashed" }],
    ["source-freezing", { alpha: "crashed", beta: "running" }],
    ["source-frozen", { alpha: "crashed", beta: "running" }],
  ]),
  ...oneOf(["source-before-handover-persist", "source-after-handover-persist", "source-handover-sent"], {
    beta: "running",
  }),
  ...oneOf(["destination-before-prepared-persist", "destination-after-prepared-persist"], {
    alpha: "running",
    beta: "running",
  }),
  ...oneOf(BEFORE_IT_RUNS, { beta: "crashed" }),
  ...oneOf(["destination-postcopy", "destination-resumed", "source-postcopy"], { beta: "crashed" }),
];

/**
 * The points at which a test kills both processes of a daemon, each with the host on which the domain must run
 * afterwards. The killed daemon is that of the host that has reached the point.
 */
const DAEMON_KILLS: [FaultPoint, HostName][] = [
  ...oneOf(
    [
      "source-frozen",
      "source-precopy",
      "source-memory-copy",
      "source-freezing",
      "source-before-handover-persist",
    ],
    "alpha",
  ),
  ...oneOf(
    [
      "source-after-handover-persist",
      "source-handover-sent",
      "source-resumed",
      "source-postcopy",
      "source-completed",
    ],
    "beta",
  ),
  ...oneOf(
    ["destination-after-prepared-persist", "destination-receiving", "destination-before-prepared-persist"],
    "beta",
  ),
  ...oneOf(
    [
      "destination-postcopy",
      "destination-handover-received",
      "destination-owner-persisted",
      "destination-resumed",
      "destination-before-synchronised-persist",
    ],
    "beta",
  ),
];

/**
 * The guest writes the same blocks again and again. With this setting, a block that was written again after it was
 * sent is left for post-copy, when the guest already runs at the destination.
 */
const MIGRATION = { hotSendsMax: 1 };

const STALL_MS = 60_000;
const CAN_MOUNT = mayMount();

function run(command: string, ...args: string[]): void {
  execFileSync(command, args, { stdio: "pipe" });
}

describe.skipIf(!CAN_RUN_QEMU)("faults during the migration of a QEMU domain", () => {
  const stage = SectorStage.use({ migration: MIGRATION });

  /** Begins a migration to beta that stops at `point`. */
  async function standingAt(
    point: FaultPoint,
  ): Promise<{ asked: Promise<unknown>; goOn(): Promise<unknown> }> {
    const host = point.startsWith("source") ? stage.alpha : stage.beta;
    const faults = new FaultLog(host);
    await host.call("arm-fault", { point, action: `stall:${STALL_MS}` });
    const asked = stage.alpha.call("migrate", { domain: stage.name, to: "beta" }).catch((error) => error);
    await faults.fired(point);
    return { asked, goOn: () => host.call("arm-fault", { point, action: "release" }) };
  }

  async function killGuest(host: ClusterHost): Promise<void> {
    const pid = stage.guestOn(host)!;
    process.kill(pid, "SIGKILL");
    await until("its QEMU is gone", () => (isRunning(pid) ? undefined : true));
  }

  for (const [point, end] of KILLS) {
    // In post-copy, the guest already runs at the destination, so kill the QEMU there.
    const killed = point.startsWith("source") && point !== "source-postcopy" ? "alpha" : "beta";
    const words = Object.entries(end).map(([at, state]) => `${state} at ${at}`);
    test(`a domain whose QEMU is killed at ${point} is ${words.join(" or ")}, and nowhere else`, async () => {
      const { asked, goOn } = await standingAt(point);
      await killGuest(stage[killed]);
      await goOn();
      const answer = await asked;
      if (BEFORE_IT_RUNS.includes(point)) expect(answer).toMatchObject({ code: "MIGRATION_NOT_BOOTED" });
      const at = await ownerOf();
      const state = end[at]!;
      expect(state, at).toBeDefined();
      const [host, other] = at === "alpha" ? [stage.alpha, stage.beta] : [stage.beta, stage.alpha];
      await stage.comesTo(host, state);
      await isNotOn(other);
      if (state === "crashed") await host.call("start", { domain: stage.name });
      await stage.works(host);
      await settled(host);
      await host.call("migrate", { domain: stage.name, to: other.name });
      await stage.works(other);
    });
  }

  test("a domain is not handed over to a QEMU that has ended, and `recover` resumes its guest at the source", async () => {
    const guest = stage.guestOn(stage.alpha);
    const { asked, goOn } = await standingAt("source-after-handover-persist");
    await killGuest(stage.beta);
    await goOn();
    expect(await asked).toMatchObject({ code: "MIGRATION_UNDECIDED" });
    await stage.alpha.call("recover", { domain: stage.name });
    await stage.works(stage.alpha);
    expect(stage.guestOn(stage.alpha)).toBe(guest);
  });

  test.each(DAEMON_KILLS)(
    "a domain whose daemon is killed at %s runs on at %s, and nowhere else",
    async (point, at) => {
      const victim = point.startsWith("source") ? stage.alpha : stage.beta;
      await victim.call("arm-fault", { point, action: "kill" });
      const asked = stage.alpha.call("migrate", { domain: stage.name, to: "beta" }).catch((error) => error);
      await killed(victim, asked);
      await victim.start();
      await stage.runsOn(stage[at]);
      await stage.works(stage[at]);
      await isNotOn(at === "alpha" ? stage.beta : stage.alpha);
      await asked;
    },
  );

  /**
   * Waits until the daemon of `victim` was killed. If the migration ends without reaching the point at which the
   * daemon is killed, the error says how the migration ended.
   */
  async function killed(victim: ClusterHost, asked: Promise<unknown>): Promise<void> {
    let answer: unknown = "no answer";
    void asked.then((settled) => {
      answer = settled;
    });
    await within("the daemon's end", victim.exited()).catch(({ message }: Error) => {
      throw new Error(
        `${message}; the migration: ${answer instanceof Error ? answer : JSON.stringify(answer)}`,
      );
    });
  }

  async function ownerOf(): Promise<HostName> {
    const rows = await stage.alpha.call("list", {});
    return rows.find(({ id }) => id === stage.id)!.hostName as HostName;
  }

  async function isNotOn(host: ClusterHost): Promise<void> {
    await until(`${host.name} has let go of it`, () =>
      stage.guestOn(host) === undefined ? true : undefined,
    );
  }

  /** Waits until the domain has no migration in progress. */
  async function settled(host: ClusterHost): Promise<void> {
    await until("the migration has ended", async () => {
      const rows = await host.call("list", {});
      return rows.find(({ id }) => id === stage.id)?.migration === undefined ? true : undefined;
    });
  }

  describe.skipIf(!CAN_MOUNT)("when the destination has little space", () => {
    const ROOM_BYTES = 16 << 20;
    let folder: string;

    beforeEach(async () => {
      folder = join(stage.beta.dataDir, "vbds");
      await mkdir(folder, { recursive: true });
      run("mount", "-t", "tmpfs", "-o", `size=${ROOM_BYTES}`, "tmpfs", folder);
    });

    // Unmount the disks before the cluster's folders are removed.
    afterEach(async () => {
      await stage.beta.call("destroy", { domain: stage.name }).catch(() => undefined);
      run("umount", "-l", folder);
    });

    /** Fills the disk until only `leftBytes` are free. */
    async function fill(leftBytes: number): Promise<string> {
      const ballast = join(folder, "ballast");
      const { bavail, bsize } = await statfs(folder);
      await writeFile(ballast, Buffer.alloc(bavail * bsize - leftBytes));
      return ballast;
    }

    test("a domain that does not fit at the destination is refused before anything is sent", async () => {
      await fill(64 << 10);
      const asked = stage.alpha.call("migrate", { domain: stage.name, to: "beta" });
      await expect(asked).rejects.toMatchObject({
        code: "MIGRATION_REFUSED",
        message: expect.stringMatching(/beta needs \S+B in \/\S+, and has \S+B to spare/),
      });
      await stage.works(stage.alpha);
    });

    test("if the destination becomes full during a migration, the domain runs on at the source, and can migrate later", async () => {
      const { asked, goOn } = await standingAt("source-precopy");
      const ballast = await fill(0);
      await goOn();
      expect(await asked).toMatchObject({
        code: "MIGRATION_FAILED",
        message: expect.stringMatching(/DESTINATION_FULL.*no space is left/),
      });
      await stage.runsOn(stage.alpha);
      await stage.works(stage.alpha);
      await rm(ballast);
      await stage.alpha.call("migrate", { domain: stage.name, to: "beta" });
      await stage.works(stage.beta);
    });
  });

  test("a vbd that was enlarged while its QEMU domain was off has its new size when the domain starts", async () => {
    await stage.alpha.call("destroy", { domain: stage.name });
    await truncate(stage.vbdFile(stage.alpha), 2 * VBD_BYTES);
    await stage.alpha.call("start", { domain: stage.name });
    await stage.works(stage.alpha);
    const { vbds } = await stage.alpha.call("show", { domain: stage.name });
    expect(vbds[0]!.sizeBytes).toBe(2 * VBD_BYTES);
  });

  test("a vbd that is enlarged while its QEMU domain runs keeps its new size when the domain migrates there and back", async () => {
    const sizeBytes = 3 * VBD_BYTES;
    await stage.alpha.call("resize", { domain: stage.name, vbd: "root", sizeBytes });
    await stage.works(stage.alpha);
    await stage.alpha.call("migrate", { domain: stage.name, to: "beta" });
    await stage.works(stage.beta);
    expect((await stat(stage.vbdFile(stage.beta))).size).toBe(sizeBytes);
    // A disk of a domain that has moved grows like any other.
    await stage.beta.call("resize", { domain: stage.name, vbd: "root", sizeBytes: 2 * sizeBytes });
    await stage.works(stage.beta);
    expect(await stage.beta.call("migrate", { domain: stage.name, to: "alpha" })).toMatchObject({
      rung: "bitmaps",
    });
    expect((await stat(stage.vbdFile(stage.alpha))).size).toBe(2 * sizeBytes);
    await stage.works(stage.alpha);
  });

  test("a QEMU domain does not start while another process uses its vbd, and the error names the process", async () => {
    await stage.alpha.call("destroy", { domain: stage.name });
    const path = stage.vbdFile(stage.alpha);
    const holder = spawn("qemu-io", ["-f", "raw", path], { stdio: ["pipe", "pipe", "ignore"] });
    await once(holder.stdout, "data");
    try {
      const attempt = stage.alpha.call("start", { domain: stage.name });
      await expect(attempt).rejects.toThrow(/root\.raw is in use by process \d+ \(qemu-io/);
      expect(stage.guestOn(stage.alpha)).toBeUndefined();
    } finally {
      holder.kill("SIGKILL");
      await once(holder, "exit");
    }
    await stage.alpha.call("start", { domain: stage.name });
    await stage.works(stage.alpha);
  });
});
