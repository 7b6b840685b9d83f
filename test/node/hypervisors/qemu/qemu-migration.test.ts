/** A real QEMU cannot be made to lose this race each time, so a script plays its part. */

import { connect, createServer, type Socket } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { describe, expect, it, onTestFinished, vi } from "vitest";
import type { MemoryPass } from "../../../../node/hypervisors/memory-passes.ts";
import { QemuOutgoingMemory } from "../../../../node/hypervisors/qemu/outgoing-memory.ts";
import { serveStream } from "../../../../node/hypervisors/qemu/outgoing-stream.ts";
import { QemuMigration } from "../../../../node/hypervisors/qemu/qemu-migration.ts";
import { QmpClient } from "../../../../node/hypervisors/qmp/qmp-client.ts";
import { listening } from "../../../../node/system/listening.ts";
import { QemuFolder } from "../qmp/qemu.ts";

function statusEvent(status: string): object {
  return { event: "MIGRATION", data: { status } };
}

/** Plays a QEMU that sends `event` just before it would read `migrate_cancel`, and then hangs in a write. */
async function playQemu(qmp: Socket, streamPath: string, event: object): Promise<void> {
  const say = (message: object): void => void qmp.write(`${JSON.stringify(message)}\n`);
  const tell = (told: object): void => say({ ...told, timestamp: { seconds: 0, microseconds: 0 } });
  let streamClosed: Promise<unknown> | undefined;
  say({ QMP: { version: { qemu: { major: 10, minor: 0, micro: 0 } }, capabilities: [] } });
  for await (const line of createInterface(qmp)) {
    const { execute, id } = JSON.parse(line) as { execute: string; id: string };
    if (execute === "migrate") {
      streamClosed = new Promise((resolve) => connect(streamPath).resume().once("close", resolve));
      tell(statusEvent("active"));
    }
    if (execute === "migrate_cancel") {
      tell(event);
      await streamClosed;
      tell(statusEvent("failed"));
    }
    say({ return: {}, id });
  }
}

/** Connects to the QEMU that `play` plays. */
async function connectTo(
  play: (qmp: Socket, streamPath: string) => Promise<void>,
): Promise<{ client: QmpClient; streamPath: string }> {
  const folder = new QemuFolder();
  const [path, streamPath] = [join(folder.path, "qmp"), join(folder.path, "stream")];
  // Ignore the error: a test may end before its last command is answered.
  const server = createServer((qmp) => void play(qmp, streamPath).catch(() => undefined));
  await listening(server, { path });
  const client = await QmpClient.connect(path);
  onTestFinished(() => {
    client.close();
    server.close();
    return folder.remove();
  });
  return { client, streamPath };
}

it.each([
  ["running", { event: "STOP" }],
  ["paused", statusEvent("device")],
])("a cancel ends although QEMU just begins to write a %s guest's last memory", async (_, event) => {
  const { client, streamPath } = await connectTo((qmp, path) => playQemu(qmp, path, event));
  const listener = { onPass: () => {}, onStatus: () => {} };
  const migration = await QemuMigration.begin(client, { stream: await serveStream(streamPath), listener });
  expect(await migration.cancel()).toBe("cancelled");
});

/**
 * Plays a QEMU 9 whose guest enters the run state `stoppedAs` at the command `stop`. In `finish-migrate` it hangs in a
 * write until its stream is closed.
 */
async function playQemu9(qmp: Socket, streamPath: string, stoppedAs: string): Promise<void> {
  const say = (message: object): void => void qmp.write(`${JSON.stringify(message)}\n`);
  const tell = (told: object): void => say({ ...told, timestamp: { seconds: 0, microseconds: 0 } });
  let streamClosed: Promise<unknown> | undefined;
  let status = "running";
  say({ QMP: { version: { qemu: { major: 9, minor: 0, micro: 0 } }, capabilities: [] } });
  for await (const line of createInterface(qmp)) {
    const { execute, id } = JSON.parse(line) as { execute: string; id: string };
    if (status === "finish-migrate") {
      await streamClosed;
      status = "running";
      tell(statusEvent("failed"));
      tell({ event: "RESUME" });
    }
    if (execute === "migrate") {
      streamClosed = new Promise((resolve) => connect(streamPath).resume().once("close", resolve));
      tell(statusEvent("active"));
    }
    if (execute === "stop") {
      status = stoppedAs;
      tell({ event: "STOP" });
      tell({ event: "MIGRATION_PASS", data: { pass: 3 } });
    }
    say({ return: execute === "query-status" ? { status, running: status === "running" } : {}, id });
  }
}

describe("before a freeze, while QEMU 9 cannot write its stream", () => {
  const LIMIT_MS = 5_000;

  async function stopGuest(stoppedAs: string): Promise<{ client: QmpClient; passes: MemoryPass[] }> {
    const { client, streamPath } = await connectTo((qmp, path) => playQemu9(qmp, path, stoppedAs));
    const memory = await QemuOutgoingMemory.begin(client, {
      isRunning: true,
      openStream: () => serveStream(streamPath),
    });
    memory.keepTo({
      restBytesMax: () => 0,
      isUrgent: () => false,
      unaskedMsMax: LIMIT_MS,
      stopped: () => {},
      resumed: () => {},
    });
    const passes: MemoryPass[] = [];
    memory.onPass((pass) => passes.push(pass));
    vi.useFakeTimers({ toFake: ["setTimeout", "clearTimeout"] });
    onTestFinished(() => void vi.useRealTimers());
    await client.execute("stop");
    return { client, passes };
  }

  it("a guest that QEMU has stopped runs again after its limit, and may be frozen later", async () => {
    const { client, passes } = await stopGuest("finish-migrate");
    vi.advanceTimersByTime(LIMIT_MS - 1);
    expect(passes).toEqual([]);
    vi.advanceTimersByTime(1);
    expect(passes).toMatchObject([{ converged: true }]);
    expect(await client.execute("query-status")).toMatchObject({ status: "running" });
  });

  it.each(["paused", "io-error"])("the stream goes on if the guest's state is %s", async (status) => {
    const { client, passes } = await stopGuest(status);
    await client.execute("query-status");
    vi.advanceTimersByTime(LIMIT_MS);
    expect(passes).toEqual([]);
    expect(await client.execute("query-status")).toMatchObject({ status });
  });
});

it("a cancel ends although libvirt has stopped passing QEMU's events on", async () => {
  const { client, streamPath } = await connectTo(async (qmp, path) => {
    const say = (message: object): void => void qmp.write(`${JSON.stringify(message)}\n`);
    let status = "active";
    say({ QMP: { version: { qemu: { major: 10, minor: 0, micro: 0 } }, capabilities: [] } });
    for await (const line of createInterface(qmp)) {
      const { execute, id } = JSON.parse(line) as { execute: string; id: string };
      if (execute === "migrate") connect(path).resume();
      if (execute === "migrate_cancel") status = "cancelled";
      say({ return: execute === "query-migrate" ? { status } : {}, id });
    }
  });
  const listener = { onPass: () => {}, onStatus: () => {} };
  const migration = await QemuMigration.begin(client, { stream: await serveStream(streamPath), listener });
  vi.useFakeTimers({ toFake: ["setInterval", "clearInterval"] });
  onTestFinished(() => void vi.useRealTimers());
  void migration.cancel();
  while (!migration.isOver) {
    vi.advanceTimersToNextTimer();
    await client.execute("query-status");
  }
  expect(migration.status).toBe("cancelled");
});
