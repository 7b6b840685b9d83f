import { randomUUID } from "node:crypto";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, it, onTestFinished } from "vitest";
import { hostPaths } from "../../../../node/config/host-paths.ts";
import { NbdAttachment } from "../../../../node/data/attachment/nbd-attachment.ts";
import { Backups, type BackupsDeps } from "../../../../node/data/backup/backups.ts";
import { changeDomain } from "../../../../node/data/domains/changes/change-domain.ts";
import { HostDomains } from "../../../../node/data/domains/host-domains.ts";
import {
  MigrationService,
  type MigrationServiceDeps,
} from "../../../../node/data/services/migration-service.ts";
import { ReceptionRoom } from "../../../../node/data/transfer/reception-room.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { XenHypervisor } from "../../../../node/hypervisors/xen/xen-hypervisor.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { layersOf } from "../../../../protocol/layers.ts";
import { ExportRegistry } from "../../../../storage/nbd/export-registry.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";
import { recordOf } from "./layer-host.ts";

const ID = randomUUID();
/** A stand-in for xl, on whose host the VM runs. */
const XL = `#!/bin/sh
[ "$1" != info ] || printf '%s\\n' 'xen_commandline : dom0_mem=2G' 'free_memory : 1024'
[ "$1" != list ] || printf '%s\\n' 'Name ID Mem VCPUs State Time(s) UUID Reason-Code Security Label' 'web 7 96 1 -b---- 12.3 ${ID} - -'
`;

function startHost(name: string) {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-xen-"));
  const paths = hostPaths(folder);
  mkdirSync(paths.kernels, { recursive: true });
  const xl = join(folder, "xl");
  writeFileSync(xl, XL, { mode: 0o755 });
  const host = { xl, configFolder: folder, kernelFolder: paths.kernels, layerFolder: paths.layers };
  const hypervisor = new XenHypervisor({ runDir: paths.runDir, qmp: new QmpConnections(), host });
  onTestFinished(() => {
    hypervisor.close();
    rmSync(folder, { recursive: true, force: true });
  });
  const metadata = new MemoryMetadata();
  const domains = new HostDomains({
    self: name,
    hostName: name,
    paths,
    metadata,
    log: NO_LOG,
    exports: new ExportRegistry(),
    clock: systemClock,
    hypervisors: new Map([["xen", hypervisor]]),
    changed: () => {},
    attach: (_domain, options) => NbdAttachment.open(options),
  });
  const room: Pick<MigrationServiceDeps["room"], "freeMemoryBytes"> = {
    freeMemoryBytes: () => hypervisor.freeMemoryBytes(),
  };
  return {
    paths,
    metadata,
    domains,
    service: new MigrationService({ domains, room } as MigrationServiceDeps),
  };
}

it("before a Xen VM's first migration, the destination misses only the files that the source cannot send", async () => {
  const [alpha, beta] = [startHost("alpha"), startHost("beta")];
  writeFileSync(join(alpha.paths.kernels, "vmlinuz"), "a kernel");
  const config = JSON.stringify({ kernel: "vmlinuz", initrd: "deleted" });
  const record = recordOf({ id: ID, name: "web", hypervisor: "xen", config });
  await alpha.metadata.journal.commit({ domain: { ...record, vbds: [], state: "running" } });
  const needs = (await alpha.service.needs(ID))!;
  const domain = (await alpha.metadata.domains.get(ID))!;
  expect(await beta.service.differences({ domain, needs })).toEqual([
    {
      text: `it has no ${join(beta.paths.kernels, "deleted")}, which the VM's next boot needs`,
      isFatal: false,
    },
  ]);
});

it("a failover cannot count on the memory that Xen needs for a VM's tables", async () => {
  const { service } = startHost("alpha");
  expect(await service.freeMemory({ hypervisor: "xen", config: '{"cpus":4}' })).toBe(1014 << 20);
});

it("a VM is neither resumed nor booted while its take-over from xl is unfinished", async () => {
  const { paths, metadata, domains } = startHost("alpha");
  const pausedCopy = XL.replace("-b----", "--p---");
  writeFileSync(join(paths.dataDir, "xl"), pausedCopy);
  mkdirSync(paths.runDir, { recursive: true });
  const notes = { [ID]: { domid: 3, uuid: randomUUID() } };
  writeFileSync(join(paths.runDir, "xl-imports.json"), JSON.stringify(notes));
  const record = { ...recordOf({ id: ID, name: "web", hypervisor: "xen", config: "{}" }), vbds: [] };
  await metadata.journal.commit({ domain: { ...record, state: "running" } });
  await expect(domains.start(ID)).rejects.toThrow("was not fully taken over");
  await expect(domains.boot(record)).rejects.toThrow("was not fully taken over");
});

it("the daemon drops the record of an interrupted take-over if xl runs the guest again", async () => {
  const { paths, metadata, domains } = startHost("alpha");
  const id = randomUUID();
  mkdirSync(paths.runDir, { recursive: true });
  writeFileSync(join(paths.runDir, "xl-imports.json"), JSON.stringify({ [id]: { domid: 7, uuid: ID } }));
  const record = recordOf({ id, name: "web", hypervisor: "xen", config: "{}" });
  await metadata.journal.commit({ domain: { ...record, vbds: [], state: "running" } });
  await domains.openOwned();
  expect(await metadata.domains.list()).toEqual([]);
  expect(domains.hypervisor("xen").liveImport?.unfinished()).toEqual([]);
});

it("`set` gives a VM this host's own kernel in place of a layer only if it names that kernel", async () => {
  const host = startHost("alpha");
  writeFileSync(join(host.paths.kernels, "vmlinuz"), "a newer kernel");
  const layers = ["vmlinuz", "initrd"].map((file) => ({
    file,
    sha256: "a".repeat(64),
    sizeBytes: 1,
    format: "raw",
  }));
  const boot = { kernel: "vmlinuz", initrd: "initrd" };
  const config = JSON.stringify({ ...boot, layers });
  const record = { ...recordOf({ id: randomUUID(), name: "db", hypervisor: "xen", config }), vbds: [] };
  await host.metadata.journal.commit({ domain: record });
  const after = async (settings: object) =>
    layersOf((await changeDomain(host, record, { domain: "db", config: JSON.stringify(settings) })).record);
  expect(await after({ cpus: 2 })).toEqual(layers);
  expect(await after(boot)).toEqual([layers[1]]);
});

it("the backup of a Xen VM that has never moved has its present kernel", async () => {
  const { paths, metadata, domains } = startHost("alpha");
  const id = randomUUID();
  const record = recordOf({ id, name: "db", hypervisor: "xen", config: '{"kernel":"vmlinuz"}' });
  await metadata.journal.commit({ domain: { ...record, vbds: [] } });
  mkdirSync(paths.runDir, { recursive: true });
  const room = new ReceptionRoom({
    hostName: "alpha",
    paths,
    limits: { freeBytesMin: 1, checkMemory: false },
  });
  const host = { self: "alpha", hostName: "alpha", log: NO_LOG, clock: systemClock };
  const backups = new Backups({ ...host, paths, metadata, domains, room } as unknown as BackupsDeps);
  onTestFinished(() => backups.stop());
  for (const kernel of ["a kernel", "a newer kernel"]) {
    writeFileSync(join(paths.kernels, "vmlinuz"), kernel);
    const { layers } = await backups.begin({ id: randomUUID(), domain: id });
    expect(layers).toMatchObject([{ sizeBytes: kernel.length }]);
    await backups.stop();
  }
});
