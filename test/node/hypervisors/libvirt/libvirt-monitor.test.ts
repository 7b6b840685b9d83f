/** Tests QMP through libvirt, with a server that gives the recorded answers of libvirt 9.0. */

import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setImmediate as nextTurn } from "node:timers/promises";
import { afterEach, beforeEach, expect, it, vi } from "vitest";
import { LibvirtMonitor } from "../../../../node/hypervisors/libvirt/libvirt-monitor.ts";
import { QmpClient } from "../../../../node/hypervisors/qmp/qmp-client.ts";
import { exportOptions, upperOptions } from "../../../../node/hypervisors/qmp/vbd-nodes.ts";
import { RecordedHost } from "./recorded-host.ts";

const VM = { name: "a': {b", uuid: "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001", id: 1 };
const ANSWERS = {
  "query-status": { return: { status: "running", running: true } },
  "block-job-cancel": { error: { class: "DeviceNotActive", desc: "No active block job" } },
};

let host: RecordedHost;

beforeEach(() => {
  host = new RecordedHost(mkdtempSync(join(tmpdir(), "sojourn-monitor-")), "9.0", "/images");
  host.giveQemu(VM.uuid, ANSWERS);
});

afterEach(() => {
  host.libvirt.close();
  host.server.stop();
  rmSync(host.root, { recursive: true });
});

function connect(uuid = VM.uuid, ready?: Promise<unknown>): Promise<QmpClient> {
  return QmpClient.connect(uuid, { open: () => new LibvirtMonitor(uuid, { libvirt: host.libvirt, ready }) });
}

function asked(): string[] {
  return host.answer("asked").replaceAll("qemu-monitor-command ", "").match(/^\S+/gm) ?? [];
}

it("gives each command the answer of QEMU", async () => {
  const client = await connect();
  expect(client.version).toEqual({ major: 10, minor: 0, micro: 2 });
  const [status, refused] = await Promise.allSettled([
    client.execute("query-status"),
    client.execute("block-job-cancel", { device: "it's" }),
  ]);
  expect(status).toMatchObject({ value: { status: "running" } });
  expect(refused).toMatchObject({ reason: { code: "QMP_ERROR", detail: { class: "DeviceNotActive" } } });
});

it("sends a command only when the one before it is answered, because libvirt keeps no order", async () => {
  const client = await connect();
  const answer = host.server.handlers.DOMAIN_MONITOR_COMMAND!;
  const counts = { now: 0, most: 0 };
  host.server.handlers.DOMAIN_MONITOR_COMMAND = async (values) => {
    counts.most = Math.max(counts.most, ++counts.now);
    await nextTurn();
    counts.now--;
    return answer(values);
  };
  await Promise.all([
    client.execute("stop"),
    client.execute("cont"),
    client.execute("query-status"),
    client.execute("stop"),
  ]);
  expect([asked(), counts.most]).toEqual([["query-version", "stop", "resume", "query-status", "stop"], 1]);
});

it("sends queries together, and new nodes on exports together, but neither beside another command", async () => {
  const client = await connect();
  const answer = host.server.handlers.DOMAIN_MONITOR_COMMAND!;
  const together: number[] = [];
  let open = 0;
  // The commands of each group are answered only when all of them have arrived.
  const groups = [2, 2, 1, 1].map((size) => ({ size, ...Promise.withResolvers<void>() }));
  host.server.handlers.DOMAIN_MONITOR_COMMAND = async (values) => {
    together.push(++open);
    const group = groups[0]!;
    if (--group.size === 0) groups.shift()!.resolve();
    await group.promise;
    await nextTurn();
    open--;
    return answer(values);
  };
  const file = exportOptions("below", { socketPath: "/none", exportName: "disk" });
  await Promise.allSettled([
    client.execute("query-status"),
    client.execute("query-jobs"),
    client.execute("blockdev-add", file),
    client.execute("blockdev-add", { driver: "raw", "node-name": "one", file }),
    client.execute("blockdev-add", upperOptions("other", "below")),
    client.execute("query-status"),
  ]);
  expect(together).toEqual([1, 2, 1, 2, 1, 1]);
});

it("reports events from the first moment on, with QEMU's time, whatever the domain is called", async () => {
  const client = await connect();
  const stopped = client.nextEvent("STOP");
  host.server.emit(VM, "STOP");
  expect(await stopped).toEqual({ event: "STOP", data: {}, timestampMs: 1797957344187.197 });
});

it("resumes through libvirt, and reports its refusal without resuming the guest behind its back", async () => {
  const client = await connect();
  await client.execute("cont");
  host.fail("resume", "resource busy: Lockspace resource is locked", 87);
  await expect(client.execute("cont")).rejects.toThrow(/QMP_ERROR.*Lockspace resource is locked/);
  expect([asked(), client.isClosed]).toEqual([["query-version", "resume", "resume"], false]);
});

it("accepts the resume of a guest that runs already, as QEMU does", async () => {
  const client = await connect();
  host.fail("resume", "Domain läuft bereits", 55);
  await expect(client.execute("cont")).resolves.toEqual({});
});

it("asks an arriving domain nothing before it is ready, and ignores the end of its previous QEMU", async () => {
  const ready = Promise.withResolvers<void>();
  const connected = connect(VM.uuid, ready.promise);
  await vi.waitFor(
    () => expect(host.server.calls).toContain("CONNECT_DOMAIN_EVENT_CALLBACK_REGISTER_ANY"),
    20_000,
  );
  host.server.emitStopped(VM);
  await host.libvirt.version();
  expect(asked()).toEqual(["version"]);
  ready.resolve();
  expect((await connected).isClosed).toBe(false);
});

it("closes when the domain's QEMU ends", async () => {
  const client = await connect();
  host.server.emitStopped(VM);
  expect(await new Promise((resolve) => client.onLoss(resolve))).toMatchObject({ code: "QMP_CLOSED" });
});

it("says that a domain which libvirt does not run has no QEMU", async () => {
  const absent = { detail: { code: "QMP_UNREACHABLE", isAbsent: true } };
  await expect(connect(VM.uuid.replace(/.$/, "2"))).rejects.toMatchObject(absent);
  host.fail("qemu-monitor-command", "Domain läuft nicht", 55);
  await expect(connect()).rejects.toMatchObject(absent);
});

it("does not take a domain for gone if libvirt is down, or ends during the first command", async () => {
  const unknown = { detail: { code: "QMP_UNREACHABLE", isAbsent: false } };
  host.server.stop();
  await expect(connect()).rejects.toMatchObject(unknown);
  host.server.start();
  host.disconnectAt("qemu-monitor-command");
  await expect(connect()).rejects.toMatchObject(unknown);
});
