import { mkdirSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { expect, test } from "vitest";
import { hostPaths } from "../../../../../node/config/host-paths.ts";
import { NbdAttachment } from "../../../../../node/data/attachment/nbd-attachment.ts";
import { noteEnd } from "../../../../../node/data/domains/guests/guest-end.ts";
import { HostDomains } from "../../../../../node/data/domains/host-domains.ts";
import type { Migrations } from "../../../../../node/data/migration/migrations.ts";
import type { DomainSpec } from "../../../../../node/hypervisors/hypervisor.ts";
import { systemClock } from "../../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../../node/system/log.ts";
import { WasmHypervisor } from "../../../../../node/test-guest/wasm-hypervisor.ts";
import { ExportRegistry } from "../../../../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../../../../storage/nbd/server.ts";
import { MemoryMetadata } from "../../../../storage/metadata/memory-metadata.ts";

/**
 * A hypervisor that starts a domain only when the test allows it. It stands for a busy host, on which a start takes
 * long.
 */
class SlowHypervisor extends WasmHypervisor {
  readonly asked = Promise.withResolvers<string>();
  readonly let = Promise.withResolvers<void>();

  override async start(spec: DomainSpec): Promise<void> {
    this.asked.resolve(spec.id);
    await this.let.promise;
    await super.start(spec);
  }
}

test("a guest that is still being started is never taken for one that has ended", async () => {
  const folder = mkdtempSync(join(tmpdir(), "sj-end-"));
  const paths = hostPaths(folder);
  mkdirSync(dirname(paths.nbdSocket), { recursive: true });
  const hypervisor = new SlowHypervisor({ runDir: paths.runDir });
  const exports = new ExportRegistry();
  const nbd = new NbdServer({ exports, log: NO_LOG });
  await nbd.listen({ unixPath: paths.nbdSocket });
  const metadata = new MemoryMetadata();
  const common = { self: "A", metadata, log: NO_LOG, changed: () => {} };
  const domains = new HostDomains({
    ...common,
    hostName: "a",
    paths,
    exports,
    clock: systemClock,
    hypervisors: new Map([["wasm", hypervisor]]),
    attach: (_domain, options) => NbdAttachment.open(options),
  });
  const migrations = { outgoing: () => undefined, recheck: async () => undefined } as unknown as Migrations;
  try {
    const vbds = [{ name: "root", sizeBytes: 1 << 20 }];
    const made = domains.create({
      name: "web",
      hypervisor: "wasm",
      memoryBytes: 4 << 20,
      config: "{}",
      vbds,
    });
    const id = await hypervisor.asked.promise;
    const looked = noteEnd(id, { ...common, domains, migrations });
    // `noteEnd` must wait until the domain has started. Give it enough time to end too early, so that the test would
    // notice this mistake.
    for (let asked = 0; asked < 10; asked++) await hypervisor.status(id);
    hypervisor.let.resolve();
    await Promise.all([made, looked]);
    expect(await metadata.domains.get(id)).toMatchObject({ state: "running" });
    await domains.destroy(id);
  } finally {
    await domains.vbds.stopAll();
    await nbd.stop();
    rmSync(folder, { recursive: true, force: true });
  }
});
