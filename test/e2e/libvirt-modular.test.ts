/**
 * Tests Sojourn with libvirt's modular daemons, which start at a connection and exit when they are idle. Skipped until
 * `npm run unpack modular` has built them.
 */

import { existsSync } from "node:fs";
import { afterAll, beforeAll, describe, expect, it } from "vitest";
import { until } from "../../testnet/harness/waiting.ts";
import { furnish } from "../../testnet/hosts/libvirt/install.ts";
import { MODULAR_FILES } from "../../testnet/hosts/libvirt/modular-daemons.ts";
import { LACK, type Stage, stallAt, startStage, Vm } from "./libvirt-disk-stage.ts";

const CARD =
  "<interface type='network'><source network='default'/><model type='virtio'/><rom enabled='no'/></interface>";

describe.skipIf(LACK !== undefined || !existsSync(MODULAR_FILES))("modular daemons", () => {
  let stage: Stage;
  let vm: Vm;

  beforeAll(async () => {
    stage = await startStage(["alpha", "beta"], { isModular: true });
    await Promise.all(["alpha", "beta"].map((host) => furnish(stage.libvirt, host)));
    vm = new Vm(stage, "web", [
      { name: "vda", format: "raw" },
      { name: "vdb", format: "qcow2", hasBase: true },
    ]);
    await vm.start();
    await vm.virsh(`attach-device web ${await vm.file(CARD)} --live --config`);
    await vm.register();
  }, 600_000);
  afterAll(() => stage?.stop());

  function untilExited(host: string, daemon: string): Promise<unknown> {
    const hasExited = () => stage.libvirt.pidOf(host, daemon) === undefined || undefined;
    return until(`${daemon} exits on ${host}`, hasExited, { timeoutMs: 120_000 });
  }

  async function expectOnlyGuest(): Promise<void> {
    await vm.untilRestored();
    await vm.write();
    await vm.expectWrites();
    for (const { name } of stage.cluster.hosts)
      await expect
        .poll(() => stage.libvirt.virsh(name, "list --name"), { timeout: 60_000 })
        .toBe(name === vm.host.name ? "web" : "");
    expect(await vm.virsh("domstate web")).toBe("running");
  }

  it("for pools and networks stay up on a VM's host, because a shutdown could not start them", async () => {
    const needed = ["virtstoraged", "virtnetworkd"];
    const pids = () => needed.map((daemon) => stage.libvirt.pidOf("alpha", daemon));
    for (const daemon of needed) await stage.libvirt.endDaemon("alpha", daemon, "SIGTERM");
    await until("both run again", () => !pids().includes(undefined) || undefined);
    const before = pids();
    await vm.virsh("secret-list");
    await untilExited("alpha", "virtsecretd");
    expect(pids()).toEqual(before);
  });

  it("wake up for an arriving VM", async () => {
    await untilExited("beta", "virtqemud");
    await vm.migrate(stage.beta);
    await expectOnlyGuest();
    expect(await vm.virsh("vol-list default")).toContain("-vda.img");
  });

  it("take the VM back after those for networks and pools were restarted", async () => {
    for (const host of ["alpha", "beta"])
      for (const daemon of ["virtnetworkd", "virtstoraged"])
        await stage.libvirt.endDaemon(host, daemon, "SIGKILL");
    await vm.migrate(stage.alpha);
    await expectOnlyGuest();
  });

  it.each([
    ["source", "SIGTERM"],
    ["destination", "SIGKILL"],
  ] as const)("leave one guest if the %s's virtqemud gets %s in a migration", async (side, signal) => {
    const [from, to] = vm.host === stage.alpha ? [stage.alpha, stage.beta] : [stage.beta, stage.alpha];
    const stall = await stallAt(to, "destination-before-prepared-persist");
    const moved = vm.migrate(to).catch(() => undefined);
    await stall.reached();
    await stage.libvirt.endDaemon((side === "source" ? from : to).name, "virtqemud", signal);
    await stall.release();
    await moved;
    await expectOnlyGuest();
    if (vm.host === to) return;
    await vm.migrate(to);
    await expectOnlyGuest();
  });

  it("replicate a VM that `virsh` has started after a restart of virtqemud", async () => {
    await vm.virsh("destroy web");
    await stage.libvirt.endDaemon("alpha", "virtqemud", "SIGTERM");
    await vm.virsh("start web");
    await vm.write();
    await vm.host.call("protect", { domain: "web", host: "beta", everyMs: 3_600_000 });
    await vm.expectReplica(stage.beta);
  });
});
