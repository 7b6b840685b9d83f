/**
 * Tests a domain's life from its creation to its end, while its daemon stops and starts. Everything is done with the
 * executable.
 */

import { execFile } from "node:child_process";
import { once } from "node:events";
import { readdirSync, readlinkSync } from "node:fs";
import { mkdtemp, rm, stat, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type {
  DomainDetail,
  DomainRow,
  HistoryRow,
  HopReport,
  PlanRow,
  ReplicaRow,
  VerifyReport,
  WatchEvent,
} from "../../node/contract/api.ts";
import type { FaultPoint } from "../../node/errors/fault-points.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { guestFigures, guestIsFilled } from "../../testnet/harness/guest.ts";
import { processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { FaultLog } from "../../testnet/labs/faults/stage.ts";
import { spawnSojourn } from "../node/cli/run-sojourn.ts";
import { createDomain, expectUnharmed, FILL_BYTES, sha256, sojourn, sojournJson } from "./hosts.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();

test("a domain can be created, listed, planned, migrated, verified, stopped, started and destroyed", async () => {
  const create = ["create", "web", "--memory", "8MiB", "--disk", "root=32MiB", "--workload", "web"];
  const created = await sojournJson<{ domain: string }>(alpha, ...create, "--fill", "4MiB", "--seed", "7");
  await guestIsFilled(alpha, { domain: "web", onFigures: () => undefined });

  const [listed] = await sojournJson<DomainRow[]>(alpha, "list");
  expect(listed).toMatchObject({ id: created.domain, name: "web", state: "running", generation: 1 });
  expect(await sojournJson<DomainDetail>(alpha, "show", "web")).toMatchObject({
    hostName: "alpha",
    guest: { errors: 0, filled: true },
    advice: expect.stringContaining("here"),
    vbdFiles: [{ attachment: "nbd", bytesAllocated: expect.any(Number) }],
  });
  const [plan] = await sojournJson<PlanRow[]>(alpha, "plan", "web");
  expect(plan).toMatchObject({
    hostName: "beta",
    reachable: true,
    vbds: [{ name: "root", rung: "allocated" }],
  });
  expect(plan!.bytes).toBeGreaterThanOrEqual(4 * 2 ** 20);

  const steps: string[] = [];
  const watching = new AbortController();
  const onEvent = (event: WatchEvent): void => {
    if (event.kind === "migration") steps.push(event.phase ?? event.state);
  };
  const watched = alpha.call("watch", {}, { onEvent, signal: watching.signal }).catch(() => undefined);
  const report = await sojournJson<HopReport>(alpha, "migrate", "web", "beta");
  await until("watch tells the migration's end", async () => steps.includes("completed") || undefined);
  watching.abort();
  await watched;
  expect(steps).toContain("pre-copy");
  expect(report).toMatchObject({ from: "alpha", to: "beta", generation: 2, rung: "allocated" });
  const { lastMove } = await sojournJson<DomainDetail>(beta, "show", "web");
  expect(lastMove).toMatchObject({ generation: 2, fromName: "alpha" });
  const [replica] = await sojournJson<ReplicaRow[]>(beta, "replicas", "web");
  expect(replica).toMatchObject({ hostName: "alpha", generation: 1, ownerGeneration: 2 });
  const [back] = await sojournJson<PlanRow[]>(beta, "plan", "web");
  expect(back!.vbds[0]!.rung).toBe("bitmaps");
  expect(back!.bytes).toBeLessThan(plan!.bytes);
  const history = await sojournJson<HistoryRow[]>(alpha, "history", "web");
  expect(history).toContainEqual(expect.objectContaining({ generation: 2, hostName: "beta" }));
  expect(await sojournJson<VerifyReport>(beta, "verify", "web")).toMatchObject({ ok: true, errors: 0 });

  const before = await guestFigures(beta, "web");
  expect(await sojournJson(beta, "stop", "web")).toMatchObject({ state: "shutoff" });
  expect((await sojournJson<DomainRow[]>(beta, "list"))[0]).toMatchObject({ state: "shutoff" });
  expect(processesOf(beta.runDir).filter((pid) => !beta.pids().includes(pid))).toEqual([]);
  expect(await sojournJson(beta, "start", "web")).toMatchObject({ state: "running" });
  expect((await guestFigures(beta, "web")).uptimeMs).toBeLessThan(before.uptimeMs);
  expect(await sojournJson(beta, "destroy", "web")).toMatchObject({ state: "shutoff" });
  expect((await sojourn(beta, "verify", "web")).code).toBe(1);
});

test("a host has no file of a domain open after the domain has left, also after several moves", async () => {
  await createDomain(alpha, "wanderer");
  const { id } = await alpha.call("show", { domain: "wanderer" });
  for (const [from, to] of [
    [alpha, beta],
    [beta, alpha],
    [alpha, beta],
  ] as const) {
    await from.call("migrate", { domain: "wanderer", to: to.name, options: {} });
  }
  await until("every file of the VM is closed", () => openFilesOf(alpha, id).length === 0 || undefined);
  await beta.call("destroy", { domain: "wanderer" });
});

function openFilesOf(host: ClusterHost, domain: string): string[] {
  const descriptors = host
    .pids()
    .flatMap((pid) => readdirSync(`/proc/${pid}/fd`).map((name) => `/proc/${pid}/fd/${name}`));
  const open = descriptors.flatMap((path) => {
    try {
      return [readlinkSync(path)];
    } catch {
      // Leave this file out: the process has closed it since its open files were listed.
      return [];
    }
  });
  return open.filter((path) => path.includes(domain));
}

describe("when a migration is cancelled", () => {
  const cases: [FaultPoint, string][] = [
    ["source-precopy", "pre-copy"],
    ["source-memory-copy", "memory-copy"],
  ];
  test.each(cases)(
    "after a cancellation at %s the domain runs on, and the next migration uses what was sent",
    async (point, phase) => {
      const name = `c-${phase}`;
      // Use an idle guest, because it changes little. So the second migration should send only what the first one had
      // not sent.
      await createDomain(alpha, name, { workload: "idle" });
      const nth = point === "source-precopy" ? 4 : 1;
      const attempt = await cancelledAt(point, { name, nth });
      expect(attempt.cancel.code).toBe(0);
      expect(JSON.parse(attempt.cancel.stdout)).toMatchObject({ hostName: "alpha" });
      const { code, stderr } = attempt.migrate;
      expect({ code, error: JSON.parse(stderr).error.code }).toEqual({
        code: 1,
        error: "MIGRATION_CANCELLED",
      });
      await expectUnharmed(alpha, name);
      const row = await until("the destination has heard of it", async () => {
        const [plan] = await alpha.call("plan", { domain: name });
        return plan?.vbds[0]?.rung === "hashes" ? plan : undefined;
      });
      expect(row.vbds[0]!.reason).toContain("cut short");
      const report = await sojournJson<HopReport>(alpha, "migrate", name, "beta");
      expect(report.rung).toBe("hashes");
      expect(report.diskBytesSent).toBeLessThan(phase === "pre-copy" ? (FILL_BYTES * 3) / 4 : 2 ** 20);
      await expectUnharmed(beta, name);
      await beta.call("destroy", { domain: name });
    },
  );
});

test("a cancellation that comes after the handover fails, and the error says where the domain runs", async () => {
  await createDomain(alpha, "late");
  // At this point the source has decided to hand the domain over, but no other host can know that yet.
  const { cancel, migrate } = await cancelledAt("source-before-handover-persist", { name: "late" });
  expect(cancel.code).toBe(3);
  expect(JSON.parse(cancel.stderr).error).toMatchObject({
    code: "MIGRATION_TOO_LATE",
    message: expect.stringContaining("too late to cancel: late runs on beta"),
  });
  expect(JSON.parse(migrate.stdout)).toMatchObject({ to: "beta" });
  await expectUnharmed(beta, "late");
  await beta.call("destroy", { domain: "late" });
});

/**
 * Starts a migration that stops when it reaches `point` for the `nth` time, and cancels it there. Returns the results
 * of both commands.
 */
async function cancelledAt(point: FaultPoint, { name, nth = 1 }: { name: string; nth?: number }) {
  const log = new FaultLog(alpha);
  await alpha.call("arm-fault", { point, action: `stall:60000:${nth}` });
  const migrate = sojourn(alpha, "migrate", name, "beta", "--json");
  await log.fired(point);
  const cancel = sojourn(alpha, "cancel", name, "--json");
  await log.cancelAsked();
  await alpha.call("arm-fault", { point, action: "release" });
  return { cancel: await cancel, migrate: await migrate };
}

describe("when a daemon restarts while a domain runs", () => {
  beforeAll(async () => {
    await createDomain(alpha, "web2");
  });
  afterAll(() => alpha.call("destroy", { domain: "web2" }));

  test.each(["SIGTERM", "SIGKILL"] as const)(
    "after %s to the daemon, the guest continues and has no disk error",
    async (signal) => {
      const guests = (): number[] => processesOf(alpha.runDir).filter((pid) => !alpha.pids().includes(pid));
      const pids = guests();
      expect(pids).toHaveLength(1);
      const before = await guestFigures(alpha, "web2");
      if (signal === "SIGTERM") await alpha.stop();
      else await alpha.kill9();
      expect(alpha.isUp).toBe(false);
      expect(guests()).toEqual(pids);
      await alpha.start();
      await until("the guest writes again", async () => {
        const { writes } = await guestFigures(alpha, "web2");
        return writes > before.writes + 10 ? true : undefined;
      });
      await expectUnharmed(alpha, "web2");
      expect(await guestFigures(alpha, "web2")).toMatchObject({ errors: 0 });
    },
  );
});

test("`sojourn leave` ends the daemon with exit code 0, so that systemd does not restart it", async () => {
  const { code, stdout } = await sojourn(beta, "leave");
  expect({ code, stdout }).toMatchObject({ code: 0, stdout: expect.stringContaining("beta has left") });
  expect(await beta.exited()).toBe(0);
  await beta.start();
});

describe("nbd-serve", () => {
  test("nbd-serve serves a file until it gets SIGTERM, and nbdcopy reads the right contents", async ({
    skip,
  }) => {
    const hasNbdcopy = await promisify(execFile)("nbdcopy", ["--version"]).catch(() => undefined);
    if (hasNbdcopy === undefined) return skip("there is no nbdcopy here");
    const folder = await mkdtemp(join(tmpdir(), "sj-serve-"));
    const [file, socket, copy] = ["disk.img", "disk.sock", "copy.img"].map((name) => join(folder, name)) as [
      string,
      string,
      string,
    ];
    const bytes = Buffer.alloc(3 * 2 ** 20);
    for (let at = 0; at < bytes.length; at += 4) bytes.writeUInt32LE((at * 2654435761) >>> 0, at);
    await writeFile(file, bytes);
    const child = spawnSojourn(["nbd-serve", file, "--unix", socket, "--read-only"]);
    try {
      const [line] = (await once(child.stdout, "data")) as [Buffer];
      const uri = /nbd\+unix:\S+/.exec(String(line))![0];
      await promisify(execFile)("nbdcopy", [uri, copy]);
      expect(sha256(copy)).toBe(sha256(file));
      const { stdout } = await promisify(execFile)("nbdinfo", ["--size", uri]);
      expect(Number(stdout)).toBe((await stat(file)).size);
      const exited = once(child, "exit");
      child.kill("SIGTERM");
      expect(await exited).toEqual([0, null]);
    } finally {
      child.kill("SIGKILL");
      await rm(folder, { recursive: true, force: true });
    }
  });
});
