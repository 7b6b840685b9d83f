/** Tests domains whose settings the destination does not allow, or cannot meet. */

import { existsSync } from "node:fs";
import { readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { describe, expect, test } from "vitest";
import { QEMU_EXECUTABLE, SECTOR_GUEST_MEMORY_BYTES } from "../node/hypervisors/qemu/sector-guest.ts";
import { refusal } from "./hosts.ts";
import { CAN_RUN_QEMU, SectorStage } from "./sector-stage.ts";

describe.skipIf(!CAN_RUN_QEMU)("if the destination cannot take a domain's settings", () => {
  const qemu = { executable: QEMU_EXECUTABLE, acceleration: "tcg", extraArguments: true };
  const stage = SectorStage.use({ qemu, migration: { networksAllowed: ["bridge:br0"] } });

  let count = 0;

  /**
   * Creates a domain on alpha, and asks for its migration to beta. `plan` and `migrate` must refuse it for the same reason.
   * Returns the reason, and the code of beta's error.
   */
  async function refusedBy(
    config: object,
    prepare = async () => {},
  ): Promise<{ reason: string; cause: unknown }> {
    const name = `web-${++count}`;
    const { domain } = await stage.alpha.call("create", {
      name,
      hypervisor: "qemu",
      memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
      vbds: [{ name: "root", sizeBytes: 1 << 20 }],
      config: JSON.stringify(config),
    });
    try {
      await prepare();
      const [{ refusal: reason } = {}] = await stage.alpha.call("plan", { domain });
      const { message, detail } = await refusal(stage.alpha, ["migrate", name, "beta"], "MIGRATION_REFUSED");
      expect(message).toContain(`beta refuses ${name}: ${reason} (`);
      expect(existsSync(join(stage.beta.dataDir, "vbds", domain))).toBe(false);
      return { reason: reason!, cause: detail?.cause };
    } finally {
      await stage.alpha.call("destroy", { domain });
    }
  }

  test("a domain with a forbidden network is refused before anything is copied, but can be created there", async () => {
    const nics = [{ mac: "52:54:00:00:00:01", backend: { type: "user" } }];
    const { reason, cause } = await refusedBy({ nics });
    expect(cause).toBe("NETWORK_NOT_ALLOWED");
    expect(reason).toContain("beta does not let web-1 join user");
    expect(reason).toContain('migration.networksAllowed to ["bridge:br0","user"] in the config.json of beta');
  });

  test("a domain is refused before anything is copied if the destination lacks a file that its arguments name", async () => {
    const image = join(stage.folder, "installer.iso");
    await writeFile(image, Buffer.alloc(1 << 20));
    const { reason, cause } = await refusedBy({ arguments: ["-cdrom", image] }, () => rm(image));
    expect(cause).toBe("DOMAIN_SPEC");
    expect(reason).toContain(`"arguments" names ${image}, which beta does not have`);
  });

  // This test is the last one, because it changes beta's settings.
  test("a domain is refused before anything is copied if the destination forbids its arguments, or has no QEMU", async () => {
    const path = join(stage.beta.dataDir, "config.json");
    const before = await readFile(path, "utf8");
    await writeFile(path, JSON.stringify({ ...JSON.parse(before), qemu: { executable: "no-qemu" } }));
    await stage.beta.restart();
    const forbidden = await refusedBy({ arguments: ["-device", "virtio-rng-pci"] });
    expect(forbidden.cause).toBe("DOMAIN_SPEC");
    expect(forbidden.reason).toContain(
      'beta does not accept extra QEMU "arguments"; `qemu.extraArguments` in beta\'s config.json',
    );
    const impossible = await refusedBy({});
    expect(impossible.cause).toBe("HYPERVISOR_FAILED");
    expect(impossible.reason).toMatch(/no-qemu cannot be run.*; set qemu.executable on beta$/s);
  });
});
