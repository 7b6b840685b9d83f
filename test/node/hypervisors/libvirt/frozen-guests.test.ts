/** Tests that a guest which another host may run ends when somebody types `virsh resume`. */

import { appendFileSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it, vi } from "vitest";
import { Elsewhere } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { FrozenGuests } from "../../../../node/hypervisors/libvirt/frozen-guests.ts";
import { Virsh } from "../../../../node/hypervisors/libvirt/virsh.ts";
import { VirshMonitor } from "../../../../node/hypervisors/libvirt/virsh-monitor.ts";
import { QmpConnections, type QmpLease } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { RecordedHost } from "./recorded-host.ts";
import { standInVirsh } from "./stand-in-virsh.ts";

const VERSION = { return: { qemu: { micro: 2, minor: 0, major: 10 }, package: "" }, id: "libvirt-512" };

describe("a frozen guest of libvirt", () => {
  let folder: string;
  let host: RecordedHost;
  let elsewhere: Elsewhere;
  let frozen: FrozenGuests;
  let lease: QmpLease;
  let warnings: string[];

  beforeEach(async () => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-frozen-"));
    const monitor = new Virsh(standInVirsh(folder, { "query-version": VERSION }));
    const qmp = new QmpConnections({ open: (name) => new VirshMonitor(name, { virsh: monitor }) });
    host = new RecordedHost(join(folder, "host"), "9.0", folder);
    host.change("list", () => "vm\n");
    elsewhere = new Elsewhere(folder);
    await elsewhere.leaves("vm", []);
    warnings = [];
    frozen = new FrozenGuests({
      virsh: host.virsh,
      qmp,
      elsewhere,
      log: { warn: (it) => warnings.push(it) },
    });
    lease = await qmp.acquire("vm");
  });

  afterEach(() => {
    frozen.release("vm");
    lease.client.close();
    rmSync(folder, { recursive: true });
  });

  function resume(): Promise<unknown> {
    const heard = lease.client.nextEvent("RESUME");
    appendFileSync(join(folder, "events"), "event RESUME at 1797957344.187197 for domain 'vm': <null>\n");
    return heard;
  }

  it("ends when it is resumed, also if an earlier process has frozen it", async () => {
    await frozen.watchLeft();
    await resume();
    await vi.waitFor(() => expect(host.answer("asked")).toContain("destroy vm"), 20_000);
  });

  it("counts as lost when its QEMU ends", async () => {
    const lost = Promise.withResolvers<string>();
    await frozen.watch("vm", () => lost.resolve("lost"));
    writeFileSync(join(folder, "query-version.json"), "error: failed to get domain 'vm'\n");
    lease.client.close();
    expect(await lost.promise).toBe("lost");
  });

  it("ends if it was resumed while libvirtd restarted", async () => {
    await frozen.watch("vm");
    writeFileSync(join(folder, "query-status.json"), '{"return":{"status":"running"}}\n');
    lease.client.close();
    await vi.waitFor(() => expect(host.answer("asked")).toContain("destroy vm"), 20_000);
  });

  it("is not given up while a libvirt that has answered restarts", async () => {
    await host.virsh.run("list");
    host.fail("list", "error: failed to connect to the hypervisor");
    const listed = host.virsh.run("list", "again");
    await vi.waitFor(() => expect(host.answer("asked")).toContain("list again\nlist again"), 20_000);
    host.remove("answers/list.fails");
    expect(await listed).toBe("vm");
  });

  it("runs on once Sojourn has let it, or its domain is here again", async () => {
    await frozen.watch("vm");
    frozen.release("vm");
    await resume();
    await frozen.watch("vm");
    await elsewhere.isHere("vm");
    await resume();
    expect(warnings).toEqual([]);
  });
});
