import { mkdirSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import { DrainedFile } from "../../../../../node/config/drained-file.ts";
import { type HostPaths, hostPaths } from "../../../../../node/config/host-paths.ts";
import { NbdAttachment } from "../../../../../node/data/attachment/nbd-attachment.ts";
import { HostDomains } from "../../../../../node/data/domains/host-domains.ts";
import { systemClock } from "../../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../../node/system/log.ts";
import { WasmHypervisor } from "../../../../../node/test-guest/wasm-hypervisor.ts";
import { ExportRegistry } from "../../../../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../../../../storage/nbd/server.ts";
import { MemoryMetadata } from "../../../../storage/metadata/memory-metadata.ts";

let paths: HostPaths;
let nbd: NbdServer;
let domains: HostDomains;

beforeAll(async () => {
  paths = hostPaths(mkdtempSync(join(tmpdir(), "sj-drain-")));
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
    metadata: new MemoryMetadata(),
    hypervisors: new Map([["wasm", new WasmHypervisor({ runDir: paths.runDir })]]),
    attach: (_domain, options) => NbdAttachment.open(options),
  });
});

afterAll(async () => {
  await domains.vbds.stopAll();
  await nbd.stop();
  rmSync(paths.dataDir, { recursive: true, force: true });
});

async function noted(): Promise<string[]> {
  return new DrainedFile(paths.drained).read().map(({ name }) => name);
}

test("`undrain` will start only domains that `drain` has stopped and that no user has touched since", async () => {
  const vbds = [{ name: "root", sizeBytes: 1 << 20 }];
  const common = { hypervisor: "wasm", memoryBytes: 4 << 20, config: "{}", vbds };
  const { id } = await domains.create({ name: "web", ...common });
  await domains.create({ name: "mail", ...common });

  await domains.stop("mail", { isDrain: true });
  await domains.stop(id, { isDrain: true });
  expect(await noted()).toEqual(["mail", "web"]);
  await domains.start(id);
  expect(await noted(), "started by hand").toEqual(["mail"]);
  await domains.stop(id);
  expect(await noted(), "stopped by hand").toEqual(["mail"]);

  await domains.start(id);
  await domains.stop(id, { isDrain: true });
  await domains.destroy(id);
  expect(await noted(), "destroyed after the drain").toEqual(["mail"]);

  await domains.purge(await domains.mine("mail"));
  expect(await noted(), "purged").toEqual([]);
});

test("a drain fails, and says so, if it cannot note a VM that it has stopped", async () => {
  const vbds = [{ name: "root", sizeBytes: 1 << 20 }];
  await domains.create({ name: "db", hypervisor: "wasm", memoryBytes: 4 << 20, config: "{}", vbds });
  rmSync(paths.drained, { force: true });
  mkdirSync(paths.drained);
  await expect(domains.stop("db", { isDrain: true })).rejects.toThrow("db is off now");
  expect(await domains.mine("db")).toMatchObject({ state: "stopped" });
});
