import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, rmSync, truncateSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { DomainFolder } from "../../../../node/hypervisors/domain-folder.ts";
import { statusOf } from "../../../../node/hypervisors/qemu/full-disk.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { until } from "../../../../testnet/harness/waiting.ts";
import { bootSector, HAS_ASSEMBLER, QEMU_EXECUTABLE } from "./sector-guest.ts";

test.skipIf(QEMU_EXECUTABLE === undefined || !HAS_ASSEMBLER)(
  "a full disk is found after an adopted domain has moved (needs QEMU and an assembler)",
  async () => {
    const runDir = mkdtempSync(join(tmpdir(), "sj-full-"));
    const folder = new DomainFolder({ runDir, id: "d" });
    const vbds = [{ name: "root", sizeBytes: 1 << 20, socketPath: "", exportName: "" }];
    const config = JSON.stringify({ qmp: join(runDir, "theirs"), nodes: ["theirs"] });
    await folder.create("d", { mode: "boot", spec: { id: "d", name: "vm", memoryBytes: 0, config, vbds } });
    const filename = join(runDir, "disk");
    writeFileSync(filename, await bootSector());
    truncateSync(filename, 1 << 20);
    const noSpace = [{ event: "write_aio", iotype: "write", errno: 28 }];
    const file = { driver: "blkdebug", "inject-error": noSpace, image: { driver: "file", filename } };
    const qemu = spawn(QEMU_EXECUTABLE!, [
      ...["-nodefaults", "-display", "none", "-m", "32M", "-serial", "null"],
      ...["-qmp", `unix:${folder.controlPath},server=on,wait=off`],
      ...["-blockdev", JSON.stringify({ driver: "raw", "node-name": "vbd0", file })],
      ...["-device", "virtio-blk-pci,drive=vbd0,werror=stop,bootindex=1"],
    ]);
    const exited = once(qemu, "exit");
    onTestFinished(async () => {
      qemu.kill("SIGKILL");
      await exited;
      rmSync(runDir, { recursive: true });
    });
    folder.writeProcess(qemu.pid);
    await until("QEMU listens", () => existsSync(folder.controlPath) || undefined);
    const { client, release } = await new QmpConnections().acquire(folder.controlPath);
    onTestFinished(release);
    await until(
      "a write fails",
      async () => (await client.execute("query-status")).status === "io-error" || undefined,
      { timeoutMs: 20_000 },
    );
    expect(await statusOf(client, folder)).toEqual({ state: "running", fullVbds: [0] });
  },
);
