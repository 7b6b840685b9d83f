/** What `npm run testnet -- libvirt` does without faults. Each journey throws at the first thing that does not hold. */

import { deepStrictEqual, match, notDeepStrictEqual, ok, rejects, strictEqual } from "node:assert";
import { chmod, mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { formatSize } from "../../../node/system/sizes.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import { pause, until } from "../../harness/waiting.ts";
import { DOWNTIME_LIMIT_MS } from "../qemu/plain-guest.ts";
import { type LibvirtStage, WITNESS } from "./stage.ts";

const POLL_EVERY_MS = 500;

export type Say = (line: string) => void;

/** Moves the running domain `hops` times. Returns the pauses. */
export async function thereAndBack(stage: LibvirtStage, hops: number, say: Say): Promise<number[]> {
  const firmware = await stage.firmware();
  // An edit that waits for the next start, and what management programs keep in a domain.
  await stage.virsh(stage.at, "setmaxmem", "320M", "--config");
  await stage.virsh(
    stage.at,
    "metadata",
    "urn:test",
    "--key",
    "t",
    "--set",
    "<owner>Ada</owner>",
    "--config",
  );
  await stage.sojourn(stage.at, "plan", stage.name);
  const pauses: number[] = [];
  for (let hop = 0; hop < hops; hop++) {
    const from = stage.at.name;
    const { rung, diskBytesSent, pauseMs } = await stage.hop();
    say(
      `${from} -> ${stage.at.name}: ${rung}, ${formatSize(diskBytesSent)} of disks, pause ${Math.round(pauseMs)} ms`,
    );
    strictEqual(rung, hop === 0 ? "allocated" : "bitmaps");
    deepStrictEqual(await stage.firmware(), firmware, "the UEFI variables and the TPM's state");
    await expectOrdinary(stage);
    pauses.push(pauseMs);
  }
  return pauses;
}

/** Checks that libvirt knows all of the domain that it knew on the first host. */
async function expectOrdinary(stage: LibvirtStage): Promise<void> {
  const info = await stage.virsh(stage.at, "dominfo");
  match(info, /^Persistent:\s+yes\nAutostart:\s+enable/m);
  match(info, /^Max memory:\s+262144 KiB/m);
  const definition = await stage.virsh(stage.at, "dumpxml", "--inactive");
  for (const part of [
    ">327680</memory>",
    "<title>The shop<",
    "Sells &lt;things&gt; &amp; more",
    ">Ada<",
    ".iso'",
  ])
    ok(definition.includes(part), `the definition has ${part}`);
  const volumes = await stage.libvirt.virsh(stage.at.name, "vol-list", "default");
  const { vbdFiles = [] } = await stage.at.call("show", { domain: stage.name });
  for (const { path } of vbdFiles) ok(volumes.includes(path), `the pool shows ${path}`);
}

/** Moves the domain while it is off, boots it there, and moves it back to the older state that it has left. */
export async function whileOff(stage: LibvirtStage, say: Say): Promise<void> {
  for (const isLast of [false, true]) {
    await stage.halt();
    const [firmware, from] = [await stage.firmware(), stage.at];
    const { rung } = await from.call("migrate", { domain: stage.name, to: stage.other.name });
    strictEqual(await stage.settled(), "shut off");
    deepStrictEqual(await stage.firmware(), firmware, "the UEFI variables and the TPM's state");
    say(`${from.name} -> ${stage.at.name} while it is off: ${rung}`);
    if (isLast) await stage.sojourn(stage.at, "start", stage.name);
    else await stage.virsh(stage.at, "start");
    await stage.verify({ hasBooted: true });
    notDeepStrictEqual(await stage.firmware(), firmware, "a boot changes the state");
  }
}

/** Protects the domain on the other host, loses its own, and starts the copy. `verify` asks the guest before the loss. */
export async function adoptOnOther(stage: LibvirtStage, verify: () => Promise<void>): Promise<void> {
  const [lost, heir, domain] = [stage.at, stage.other, stage.name];
  await stage.sojourn(lost, "protect", domain, "--on", heir.name, "--every", "1m");
  await until("the copy is whole", async () => (await lost.call("points", { domain }))[0]?.point);
  await verify();
  await lost.kill9();
  await stage.virsh(lost, "destroy");
  await stage.sojourn(heir, "recover", domain, "--adopt", "--although-alive", "--reason", "its host is lost");
  stage.at = heir;
}

/** The adopted domain has its TPM and its UEFI variables, and the lost host does not start it again. */
export async function afterLoss(stage: LibvirtStage, say: Say): Promise<void> {
  const [lost, heir] = [stage.at, stage.other];
  const firmware = await stage.firmware();
  await adoptOnOther(stage, () => stage.verify());
  await stage.verify({ hasBooted: true });
  const kept = await stage.firmware();
  strictEqual(kept.key, firmware.key, "the TPM's key");
  ok(kept.usedBytes > firmware.usedBytes, "the boot has added to the old UEFI variables");
  say(`${lost.name} is lost: ${heir.name} has started its copy, with the same TPM and UEFI variables`);
  await lost.start();
  strictEqual(await stage.settled(), "running");
  await rejects(stage.virsh(lost, "start"));
}

/** Kills the daemon of a domain that restarts by itself. The fuse has to end the guest before the other host boots it. */
export async function byVotes(stage: LibvirtStage, say: Say): Promise<void> {
  const [lost, heir, domain] = [stage.at, stage.other, stage.name];
  const firmware = await stage.firmware();
  await stage.sojourn(lost, "protect", domain, "--on", heir.name, "--failover", "--witness", WITNESS);
  await until("a host would take over", async () => {
    await pause(POLL_EVERY_MS);
    return (await lost.call("show", { domain })).restart?.state === "ready" || undefined;
  });
  await lost.kill9();
  const lostAtMs = performance.now();
  const seconds = (): number => Math.round((performance.now() - lostAtMs) / 1000);
  const becomes = (host: ClusterHost, state: string): Promise<true> =>
    until(`${domain} is ${state} on ${host.name}`, async () => {
      await pause(POLL_EVERY_MS);
      return (await stage.virsh(host, "domstate").catch(() => "")) === state || undefined;
    });
  await becomes(lost, "shut off");
  await rejects(stage.virsh(heir, "domstate"), "the other host has begun before the guest had ended");
  say(`${lost.name} has lost its daemon, and its fuse has ended the guest after ${seconds()} s`);
  await rejects(stage.virsh(lost, "start"), /`sojourn start web` starts it/);
  await becomes(heir, "running");
  say(`${heir.name} has booted the VM after ${seconds()} s`);
  stage.at = heir;
  await stage.verify({ hasBooted: true });
  strictEqual((await stage.firmware()).key, firmware.key, "the TPM's key");
  await lost.start();
  strictEqual(await stage.settled(), "running");
  await rejects(stage.virsh(lost, "start"));
  say(`back to ${lost.name} under a lease: ${(await stage.hop()).rung}`);
}

/** Moves the domain by `virsh migrate` with its disks, an even number of times. Returns the pauses. */
export async function byVirsh(stage: LibvirtStage, hops: number, say: Say): Promise<number[]> {
  const folder = await mkdtemp(join(tmpdir(), "virsh-migrate-"));
  await chmod(folder, 0o777);
  const pauses: number[] = [];
  say(`virsh migrate: not encrypted, synchronous writes, downtime limit ${DOWNTIME_LIMIT_MS} ms`);
  try {
    for (let hop = 0; hop < hops + (hops % 2); hop++) {
      const [from, to] = [stage.at, stage.other];
      await stage.virsh(from, "migrate-setmaxdowntime", String(DOWNTIME_LIMIT_MS));
      stage.watch.begin(from.name);
      await stage.virsh(
        ...[from, "migrate", "--live", "--p2p", "--persistent", "--undefinesource", "--copy-storage-all"],
        ...["--desturi", stage.libvirt.uri(to.name), "--migrateuri", `unix://${folder}/memory${hop}`],
        ...["--disks-uri", `unix://${folder}/disks${hop}`, "--copy-storage-synchronous-writes"],
      );
      stage.at = to;
      await stage.verify();
      await until("the guest runs", () => stage.watch.runsOn(to.name) || undefined);
      pauses.push(stage.watch.look().pauseMs);
      say(`${from.name} -> ${to.name} by virsh migrate: pause ${Math.round(pauses.at(-1)!)} ms`);
    }
    await stage.virsh(stage.at, "autostart");
    return pauses;
  } finally {
    await rm(folder, { recursive: true, force: true });
  }
}
