/** Tests that a guest which another host may run ends when somebody types `virsh resume`. */

import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { LibvirtConnections } from "../../../../node/hypervisors/libvirt/connections.ts";
import { Elsewhere } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { FrozenGuests } from "../../../../node/hypervisors/libvirt/frozen-guests.ts";
import type { QmpLease } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { RecordedHost } from "./recorded-host.ts";

const UUID = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001";

describe("a frozen guest of libvirt", () => {
  let folder: string;
  let host: RecordedHost;
  let elsewhere: Elsewhere;
  let frozen: FrozenGuests;
  let lease: QmpLease;
  let warnings: string[];

  beforeEach(async () => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-frozen-"));
    host = new RecordedHost(join(folder, "host"), "9.0", folder);
    host.change("list", () => `${UUID} vm\n`);
    host.giveQemu(UUID);
    const qmp = new LibvirtConnections(host.libvirt);
    elsewhere = new Elsewhere(folder);
    await elsewhere.leaves(UUID, []);
    warnings = [];
    frozen = new FrozenGuests({
      libvirt: host.libvirt,
      qmp,
      elsewhere,
      log: { warn: (it) => warnings.push(it) },
    });
    lease = await qmp.acquire(UUID);
  });

  afterEach(() => {
    frozen.release(UUID);
    lease.client.close();
    rmSync(folder, { recursive: true });
  });

  function resume(): Promise<unknown> {
    const heard = lease.client.nextEvent("RESUME");
    host.server.emit({ name: "vm", uuid: UUID, id: 1 }, "RESUME");
    return heard;
  }

  it("ends when it is resumed, also if an earlier process has frozen it", async () => {
    await frozen.watchLeft();
    await resume();
    await expect.poll(() => host.answer("asked")).toContain(`destroy ${UUID}`);
  });

  it("is watched as soon as libvirt answers, if it did not when this process started", async () => {
    host.disconnectAt("list");
    await frozen.watchLeft();
    host.recover("list");
    await expect.poll(() => host.answer("asked")).toContain("query-status");
    await resume();
    await expect.poll(() => host.answer("asked")).toContain(`destroy ${UUID}`);
  });

  it("counts as lost when its QEMU ends", async () => {
    const lost = Promise.withResolvers<string>();
    await frozen.watch(UUID, { lost: () => lost.resolve("lost") });
    host.fail("qemu-monitor-command", "Domain läuft nicht", 55);
    host.server.emitStopped({ name: "vm", uuid: UUID, id: -1 });
    expect(await lost.promise).toBe("lost");
  });

  it("ends if it was resumed while libvirtd restarted", async () => {
    await frozen.watch(UUID);
    host.giveQemu(UUID, { "query-status": { return: { status: "running" } } });
    host.server.stop();
    await new Promise((resolve) => lease.client.onLoss(resolve));
    host.server.start();
    await expect.poll(() => host.answer("asked")).toContain(`destroy ${UUID}`);
  });

  it("ends if it was resumed before the watch began", async () => {
    host.giveQemu(UUID, { "query-status": { return: { status: "running" } } });
    await frozen.watch(UUID);
    await expect.poll(() => host.answer("asked")).toContain(`destroy ${UUID}`);
  });

  it("is watched again after libvirt has failed to reach its QEMU", async () => {
    lease.release();
    host.fail("qemu-monitor-command", "cannot acquire state change lock", 68);
    await frozen.watch(UUID);
    host.giveQemu(UUID, { "query-status": { return: { status: "running" } } });
    host.recover("qemu-monitor-command");
    await expect.poll(() => host.answer("asked")).toContain(`destroy ${UUID}`);
  });

  it("runs on once Sojourn has let it, or its domain is here again", async () => {
    await frozen.watch(UUID);
    frozen.release(UUID);
    await resume();
    await frozen.watch(UUID);
    await elsewhere.isHere(UUID);
    await resume();
    expect(warnings).toEqual([]);
  });
});
