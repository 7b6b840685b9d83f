/** Tests what the daemon does after a boot with the VMs that libvirt's hook holds back. */

import { mkdirSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { Autostarts, type AutostartsDeps } from "../../../../../node/data/domains/guests/autostarts.ts";
import { HeldStarts } from "../../../../../node/hypervisors/libvirt/held-starts.ts";
import { startsFolder } from "../../../../../node/hypervisors/libvirt/start-notes.ts";
import { NO_LOG } from "../../../../../node/system/log.ts";
import { domainRecord, replicaRecord } from "../../../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../../../storage/metadata/memory-metadata.ts";

const VM = domainRecord({ id: "d", owner: "A", hypervisor: "libvirt" });

let folder: string;
let held: HeldStarts;
let metadata: MemoryMetadata;
let steps: string[];

beforeEach(async () => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-autostart-"));
  held = new HeldStarts(folder, join(folder, "run"));
  metadata = new MemoryMetadata();
  steps = [];
  await metadata.domains.put(VM, { sync: true });
});

afterEach(() => rmSync(folder, { recursive: true }));

/** `ask` and `start` are called with the number of their earlier calls. */
function look({ ask = async (_: number) => {}, start = async (_: number) => {} } = {}): Promise<void> {
  const step = (name: string, work: (earlier: number) => Promise<void>) => () => {
    const earlier = steps.filter((each) => each === name).length;
    steps.push(name);
    return work(earlier);
  };
  const deps = {
    ...{ self: "A", metadata, held, log: NO_LOG },
    control: { mayRun: step("ask", ask), isRestorable: async () => false, refuseRestored: async () => {} },
    domains: { start: step("start", start) },
    hypervisors: new Map([["libvirt", { manager: { uuidOf: () => "u" } }]]),
  };
  return new Autostarts(deps as unknown as AutostartsDeps, { againMs: 1 }).look("d");
}

async function boot({ hasCopy = true, hasAutostart = true } = {}): Promise<void> {
  if (hasCopy) await metadata.replicas.put(replicaRecord({ domain: "d", host: "B" }), { sync: true });
  await look();
  expect([await held.isHeld("u"), steps]).toEqual([false, []]);
  rmSync(join(folder, "run"), { recursive: true, force: true });
  mkdirSync(startsFolder(join(folder, "run")), { recursive: true });
  if (hasAutostart) await held.want("u");
}

test("a VM without a copy is not held back", async () => {
  await boot({ hasCopy: false, hasAutostart: false });
  expect(await held.isHeld("u")).toBe(false);
});

test("a VM without autostart stays off, and libvirt may start it", async () => {
  await boot({ hasAutostart: false });
  expect(await held.isHeld("u")).toBe(true);
  await look();
  expect([await held.isHeld("u"), steps]).toEqual([false, ["ask"]]);
});

test("a VM starts when no host claims it, also if its first start fails", async () => {
  await boot();
  const failsOnce = async (earlier: number) => expect(earlier).toBeGreaterThan(0);
  await look({ ask: failsOnce, start: failsOnce });
  expect([await held.isWanted("u"), steps]).toEqual([false, ["ask", "ask", "start", "ask", "start"]]);
});

test("an adopted VM stays held back", async () => {
  await boot();
  await look({
    ask: () => metadata.domains.put({ ...VM, owner: "B", generation: VM.generation + 1 }, { sync: true }),
  });
  expect([await held.isHeld("u"), await held.isWanted("u"), steps]).toEqual([true, false, ["ask"]]);
});
