/** Tests that the order of a real QEMU's events tells who has stopped the guest, even if its run state no longer does. */

import { expect, onTestFinished, test } from "vitest";
import { OperatorPause } from "../../../../node/hypervisors/qemu/operator-pause.ts";
import type { QmpEvent } from "../../../../node/hypervisors/qmp/qmp-client.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { hasQemu, QemuFolder } from "../qmp/qemu.ts";

test.skipIf(!hasQemu).each([true, false])(
  "a completed migration's guest was paused: %s",
  async (isPaused) => {
    const qemus = new QemuFolder();
    onTestFinished(() => qemus.remove());
    const { client, release } = await new QmpConnections().acquire((await qemus.start()).qmpPath);
    onTestFinished(release);
    const events: QmpEvent[] = [];
    client.onEvent((event) => void events.push(event));
    await client.execute("cont");
    await client.execute("migrate-set-capabilities", {
      capabilities: [{ capability: "events", state: true }],
    });
    // At this rate the first pass lasts until the limit is lifted.
    await client.execute("migrate-set-parameters", { "max-bandwidth": 100 });
    await client.execute("migrate", { uri: "exec:cat >/dev/null" });
    await expect.poll(async () => (await client.execute("query-migrate")).status).toBe("active");
    if (isPaused) await client.execute("stop");
    await client.execute("migrate-set-parameters", { "max-bandwidth": 1 << 30 });
    await expect.poll(async () => (await client.execute("query-status")).status).toBe("postmigrate");

    const pause = new OperatorPause(client, { isPaused: false });
    for (const event of events) pause.observe(event);
    expect(await pause.isPausedForSure()).toBe(isPaused);

    // A full disk stops the guest again at once, and QEMU holds that second error's event back.
    const afterError = new OperatorPause(client, { isPaused: false });
    afterError.observe({ ...events[0]!, event: "BLOCK_IO_ERROR", data: { action: "stop" } });
    for (const event of events) afterError.observe(event);
    expect(await afterError.isPausedForSure()).toBe(false);
  },
);
