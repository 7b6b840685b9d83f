/** Tests what a QEMU process may do on its host, before and after migrations. The daemon must run as root. */

import { execFileSync, spawnSync } from "node:child_process";
import { copyFileSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { describe, expect, test } from "vitest";
import { sandboxingOf } from "../../node/hypervisors/qemu/sandbox.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { QEMU_EXECUTABLE } from "../node/hypervisors/qemu/sector-guest.ts";
import { CAN_RUN_QEMU, SectorStage } from "./sector-stage.ts";

const lacks = CAN_RUN_QEMU ? (await sandboxingOf({ executable: QEMU_EXECUTABLE! })).lacks : "QEMU";
const hasLoopDevices = spawnSync("losetup", ["--find"]).status === 0;

describe.skipIf(lacks !== undefined)(`limits of a QEMU process (needs ${lacks ?? "nothing more"})`, () => {
  const stage = SectorStage.use();

  /**
   * Waits until QEMU uses the disk's file directly and the guest works. Returns the contents of `/proc/PID/status`
   * for the QEMU process.
   */
  async function processOn(host: ClusterHost): Promise<Map<string, string>> {
    await until(`${stage.name} has its disk itself on ${host.name}`, async () => {
      const { vbdFiles = [] } = await host.call("show", { domain: stage.id });
      return vbdFiles.every(({ attachment }) => attachment === "qmp, native") ? true : undefined;
    });
    await stage.works(host);
    const lines = readFileSync(`/proc/${stage.guestOn(host)}/status`, "utf8").split("\n");
    return new Map(lines.map((line) => line.split(":\t") as [string, string]));
  }

  async function isConfinedOn(host: ClusterHost): Promise<string> {
    const status = await processOn(host);
    const uids = new Set(status.get("Uid")!.split("\t"));
    expect(uids.size).toBe(1);
    expect(uids).not.toContain("0");
    expect(status.get("Groups")!.trim()).toBe("");
    expect(Number.parseInt(status.get("CapEff")!, 16)).toBe(0);
    expect(Number.parseInt(status.get("CapPrm")!, 16)).toBe(0);
    expect(status.get("NoNewPrivs")).toBe("1");
    expect(status.get("Seccomp")).toBe("2");
    return [...uids][0]!;
  }

  test("QEMU runs as its own user, without capabilities and in a sandbox, on every host that the domain moves to", async () => {
    const { alpha, beta, name } = stage;
    const uid = await isConfinedOn(alpha);
    await alpha.call("migrate", { domain: name, to: "beta" });
    expect(await isConfinedOn(beta)).toBe(uid);
    expect(await beta.call("migrate", { domain: name, to: "alpha" })).toMatchObject({ rung: "bitmaps" });
    await isConfinedOn(alpha);
  });

  test.skipIf(!hasLoopDevices)(
    "a QEMU domain can use a device that only root may open, also after it migrated away and back",
    async () => {
      const { alpha, beta, folder } = stage;
      const file = join(folder, "device");
      copyFileSync(join(folder, "image"), file);
      const device = execFileSync("losetup", ["--find", "--show", file], { encoding: "utf8" }).trim();
      try {
        await alpha.call("destroy", { domain: stage.name });
        stage.name = `${stage.name}-device`;
        const { domain } = await alpha.call("create", {
          name: stage.name,
          hypervisor: "qemu",
          memoryBytes: 32 << 20,
          config: "{}",
          vbds: [{ name: "root", path: device }],
        });
        stage.id = domain;
        await isConfinedOn(alpha);
        await alpha.call("migrate", { domain, to: "beta" });
        await isConfinedOn(beta);
        await beta.call("migrate", { domain, to: "alpha" });
        await isConfinedOn(alpha);
        await alpha.call("destroy", { domain });
      } finally {
        execFileSync("losetup", ["--detach", device]);
      }
    },
  );
});
