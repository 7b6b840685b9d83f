/** A real QEMU cannot be made to lose this race each time, so a script plays its part. */

import { connect, createServer, type Socket } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { expect, it, onTestFinished } from "vitest";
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

it.each([
  ["running", { event: "STOP" }],
  ["paused", statusEvent("device")],
])("a cancel ends although QEMU just begins to write a %s guest's last memory", async (_, event) => {
  const folder = new QemuFolder();
  const [path, streamPath] = [join(folder.path, "qmp"), join(folder.path, "stream")];
  const server = createServer((qmp) => void playQemu(qmp, streamPath, event));
  await listening(server, { path });
  const client = await QmpClient.connect(path);
  onTestFinished(() => {
    client.close();
    server.close();
    return folder.remove();
  });
  const listener = { onPass: () => {}, onStatus: () => {} };
  const migration = await QemuMigration.begin(client, { stream: await serveStream(streamPath), listener });
  expect(await migration.cancel()).toBe("cancelled");
});
