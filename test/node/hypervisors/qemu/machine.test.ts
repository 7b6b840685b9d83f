import { expect, onTestFinished, test, vi } from "vitest";
import { bootRomsOf } from "../../../../node/hypervisors/qemu/boot-roms.ts";
import { readMachine } from "../../../../node/hypervisors/qemu/machine.ts";
import { QmpClient } from "../../../../node/hypervisors/qmp/qmp-client.ts";
import { hasQemu, QemuFolder } from "../qmp/qemu.ts";

test.skipIf(!hasQemu)(
  "a QEMU without a human monitor names its BIOS, and says what it cannot do",
  async () => {
    const folder = new QemuFolder();
    onTestFinished(() => folder.remove());
    const client = await QmpClient.connect((await folder.start()).qmpPath);
    const execute = client.execute.bind(client);
    // QEMU then refuses the command as one that it does not have.
    vi.spyOn(client, "execute").mockImplementation((...request) =>
      request[0] === "human-monitor-command" ? execute("absent" as "stop") : execute(...request),
    );
    expect(await bootRomsOf(client)).toMatchObject([{ file: expect.stringContaining("bios") }]);
    await expect(readMachine(client)).rejects.toMatchObject({ code: "HYPERVISOR_PROCESS_FAILED" });
  },
);
