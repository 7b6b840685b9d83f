/** Tests the disks of a domain that is off, on the host that it is about to leave. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, mkdirSync, mkdtempSync, openSync, rmSync, writeSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import { type HostPaths, hostPaths } from "../../../../../node/config/host-paths.ts";
import { NbdAttachment } from "../../../../../node/data/attachment/nbd-attachment.ts";
import { openResting } from "../../../../../node/data/domains/disks/resting-domain.ts";
import { HostDomains } from "../../../../../node/data/domains/host-domains.ts";
import { movable } from "../../../../../node/data/migration/source/movable-domain.ts";
import { systemClock } from "../../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../../node/system/log.ts";
import { WasmHypervisor } from "../../../../../node/test-guest/wasm-hypervisor.ts";
import type { DomainRecord } from "../../../../../storage/metadata/records.ts";
import { ExportRegistry } from "../../../../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../../../../storage/nbd/server.ts";
import { MemoryMetadata } from "../../../../storage/metadata/memory-metadata.ts";

let paths: HostPaths;
let nbd: NbdServer;
let domains: HostDomains;
let record: DomainRecord;
let path: string;
let migration: string | undefined;
const metadata = new MemoryMetadata();

beforeAll(async () => {
  paths = hostPaths(mkdtempSync(join(tmpdir(), "sj-resting-")));
  mkdirSync(dirname(paths.nbdSocket), { recursive: true });
  const exports = new ExportRegistry();
  nbd = new NbdServer({ exports, log: NO_LOG });
  await nbd.listen({ unixPath: paths.nbdSocket });
  domains = new HostDomains({
    self: "A",
    hostName: "a",
    paths,
    exports,
    clock: systemClock,
    log: NO_LOG,
    changed: () => {},
    metadata,
    hypervisors: new Map([["wasm", new WasmHypervisor({ runDir: paths.runDir })]]),
    attach: (_domain, options) => NbdAttachment.open(options),
  });
  domains.jobs.migrationOf = () => migration;
  const vbds = [{ name: "root", sizeBytes: 1 << 20 }];
  const { id } = await domains.create({
    name: "web",
    hypervisor: "wasm",
    memoryBytes: 4 << 20,
    config: "{}",
    vbds,
  });
  record = await domains.stop(id);
  path = (await domains.vbds.vbdsOf(record))[0]!.path;
});

afterAll(async () => {
  await domains.vbds.stopAll();
  await nbd.stop();
  rmSync(paths.dataDir, { recursive: true, force: true });
});

test("a domain whose migration began while `start` waited for its turn is not booted", async () => {
  migration = "m-1";
  await expect(domains.start(record.id)).rejects.toMatchObject({ code: "MIGRATION_BUSY" });
  migration = undefined;
  expect(await domains.hypervisor("wasm").status(record.id)).toMatchObject({ state: "shutoff" });
});

test("a domain that is off does not leave while another program has its disk open for writing", async () => {
  const parts = { domains, metadata };
  expect(await movable(parts, record)).toMatchObject({ state: "stopped" });
  const other = spawn("sh", ["-c", 'exec 3<>"$0"; echo open; read line', path], {
    stdio: ["pipe", "pipe", "inherit"],
  });
  await once(other.stdout, "data");
  await expect(movable(parts, record)).rejects.toMatchObject({ code: "VBD_BUSY" });
  other.stdin.end("\n");
  await once(other, "exit");
});

test("a disk that another program changes while it is copied is not handed over, and is compared the next time", async () => {
  const untouched = await openResting(domains, record);
  expect(untouched.startRounds()[0]).not.toHaveProperty("untrusted");
  await expect(untouched.fence()).resolves.toMatchObject({ dirty: [{ population: 0 }] });
  const file = openSync(path, "r+");
  writeSync(file, "other");
  closeSync(file);
  await expect(untouched.fence()).rejects.toThrow("disk root changed while it was copied: it was modified");
  await untouched.close();

  const changed = await openResting(domains, record);
  expect(changed.startRounds()[0]).toMatchObject({ untrusted: expect.stringContaining("modified") });
  await changed.close();
});
