import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, onTestFinished, test, vi } from "vitest";
import { hostPaths } from "../../../../../node/config/host-paths.ts";
import { noteEnd } from "../../../../../node/data/domains/guests/guest-end.ts";
import { GuestStarts, noteStart } from "../../../../../node/data/domains/guests/guest-start.ts";
import type { HostDomains } from "../../../../../node/data/domains/host-domains.ts";
import type { Migrations } from "../../../../../node/data/migration/migrations.ts";
import type { DataParts } from "../../../../../node/data/parts.ts";
import type { GuestListener, Manager } from "../../../../../node/hypervisors/hypervisor.ts";
import { WasmHypervisor } from "../../../../../node/test-guest/wasm-hypervisor.ts";
import type { DomainRecord } from "../../../../../storage/metadata/records.ts";
import { until } from "../../../../../testnet/harness/waiting.ts";
import { MemoryHub } from "../../../transport/memory-network.ts";
import { HostProcess } from "../../host-process.ts";

/** Its domains are also started by others, as libvirt's are. Here the test does that. */
class SharedHypervisor extends WasmHypervisor {
  /** Resolves with the function that reports a start or an end. */
  readonly watched = Promise.withResolvers<GuestListener>();
  override readonly manager = {
    uuidOf: (_config) => "uuid",
    processOf: (_config) => undefined,
    watchGuests: (changed, _signal) => this.watched.resolve(changed),
  } as Manager;
}

let folder: string;
let domains: HostDomains;
let hypervisor: SharedHypervisor;
let deps: DataParts;
let web: DomainRecord;

beforeEach(async () => {
  folder = mkdtempSync(join(tmpdir(), "sj-start-"));
  hypervisor = new SharedHypervisor({ runDir: hostPaths(folder).runDir });
  deps = new HostProcess("a", { dataDir: folder, hub: new MemoryHub(), guests: hypervisor }).parts;
  ({ domains } = deps);
  await deps.exported.listen({ unixPath: deps.paths.nbdSocket });
  web = await domains.create({
    name: "web",
    hypervisor: "wasm",
    memoryBytes: 4 << 20,
    config: "{}",
    vbds: [{ name: "root", sizeBytes: 1 << 20 }],
  });
  await hypervisor.destroy(web.id);
  await noteEnd(web.id, deps);
});

afterEach(async () => {
  await domains.destroy(web.id);
  await domains.vbds.stopAll();
  await deps.exported.stop();
  rmSync(folder, { recursive: true, force: true });
});

async function stateOf({ id }: DomainRecord): Promise<string | undefined> {
  return (await deps.metadata.domains.get(id))?.state;
}

test("a domain that another program has started is recorded as running, and one that is off is not", async () => {
  await noteStart(web.id, deps);
  expect(await stateOf(web)).toBe("stopped");
  await hypervisor.start(domains.vbds.spec(web, await domains.vbds.vbdsOf(web)));
  await noteStart(web.id, deps);
  expect(await stateOf(web)).toBe("running");
  expect(domains.vbds.attached).toEqual([web.id]);
});

/** Returns the function that reports the manager's events. */
function watch(onResume: (domain: string) => void = () => {}): Promise<GuestListener> {
  const starts = new GuestStarts({
    ...deps,
    onResume,
    control: { mayRun: async () => [], isRestorable: async () => false, refuseRestored: async () => {} },
    config: { dataDir: folder, libvirt: { socketFolder: folder } },
  });
  vi.useFakeTimers({ toFake: ["setInterval"] });
  starts.start();
  vi.useRealTimers();
  onTestFinished(() => starts.stop());
  return hypervisor.watched.promise;
}

test("the manager's event reports the resume of a guest that arrived paused, but not a boot", async () => {
  const onResume = vi.fn();
  const report = await watch(onResume);
  await hypervisor.start(domains.vbds.spec(web, await domains.vbds.vbdsOf(web)));
  report("uuid", "resumed");
  report("uuid");
  await until("the start is recorded", async () => (await stateOf(web)) === "running" || undefined);
  expect(onResume).not.toHaveBeenCalled();
  await deps.metadata.journal.commit({
    domain: { ...(await deps.metadata.domains.get(web.id))!, state: "suspended" },
  });
  report("uuid", "resumed");
  await vi.waitFor(() => expect(onResume.mock.calls).toEqual([[web.id]]));
});

test("a start and an end are recorded on the manager's event, without the regular check", async () => {
  const report = await watch();
  await hypervisor.start(domains.vbds.spec(web, await domains.vbds.vbdsOf(web)));
  report("uuid");
  await until("the start is recorded", async () => (await stateOf(web)) === "running" || undefined);
  await hypervisor.destroy(web.id);
  report();
  await until("the disks are closed", () => domains.vbds.attached.length === 0 || undefined);
  expect(await stateOf(web)).toBe("stopped");
});

test("the start of a domain that migrates is recorded only when the migration has ended", async () => {
  await hypervisor.start(domains.vbds.spec(web, await domains.vbds.vbdsOf(web)));
  const outgoing = { isOff: true } as unknown as ReturnType<Migrations["outgoing"]>;
  await noteStart(web.id, { ...deps, migrations: { outgoing: () => outgoing, incoming: () => undefined } });
  expect(await stateOf(web)).toBe("stopped");
});
