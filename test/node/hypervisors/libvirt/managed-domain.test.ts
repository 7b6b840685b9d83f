/** Tests how a host starts, stops, guards and removes a domain of libvirt, on libvirt's recorded answers. */

import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  symlinkSync,
  utimesSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { parseConfig } from "../../../../node/config/config.ts";
import { DrainedFile } from "../../../../node/config/drained-file.ts";
import { type HostPaths, hostPaths } from "../../../../node/config/host-paths.ts";
import { disown } from "../../../../node/control/recovery/repair.ts";
import { NbdAttachment } from "../../../../node/data/attachment/nbd-attachment.ts";
import { releaseDomain } from "../../../../node/data/domains/changes/release.ts";
import { placeOf } from "../../../../node/data/domains/copies/arriving-places.ts";
import {
  beginOtherForms,
  removeFormerCopies,
  restoreFormerCopies,
} from "../../../../node/data/domains/copies/former-copies.ts";
import { leftOverOf } from "../../../../node/data/domains/copies/left-over.ts";
import { filesIn, removeItems } from "../../../../node/data/domains/copies/left-over-items.ts";
import { identified } from "../../../../node/data/domains/disks/vbd-identity.ts";
import { noteEnd } from "../../../../node/data/domains/guests/guest-end.ts";
import { HostDomains } from "../../../../node/data/domains/host-domains.ts";
import { layersIn } from "../../../../node/data/domains/layers/host-layers.ts";
import { fencingFolder } from "../../../../node/data/leases/fencing-launch.ts";
import { hostLeases } from "../../../../node/data/leases/host-leases.ts";
import type { Leases } from "../../../../node/data/leases/leases.ts";
import type { Migrations } from "../../../../node/data/migration/migrations.ts";
import { DomainRecovery, type DomainRecoveryDeps } from "../../../../node/data/recovery/domain-recovery.ts";
import { wholeCommit } from "../../../../node/data/replicas/copy-state.ts";
import { PendingRestores } from "../../../../node/data/restore/pending-restores.ts";
import { readSaved } from "../../../../node/fencing/orders.ts";
import { DomainFolder } from "../../../../node/hypervisors/domain-folder.ts";
import type { DomainSpec } from "../../../../node/hypervisors/hypervisor.ts";
import { LibvirtConnections } from "../../../../node/hypervisors/libvirt/connections.ts";
import { Elsewhere, HOOK_PATH, hookText } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { LibvirtHypervisor } from "../../../../node/hypervisors/libvirt/libvirt-hypervisor.ts";
import { LibvirtSockets } from "../../../../node/hypervisors/libvirt/sockets.ts";
import { writeMark } from "../../../../node/hypervisors/marks.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { layerName, withLayers } from "../../../../protocol/layers.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { ExportRegistry } from "../../../../storage/nbd/export-registry.ts";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";
import { until } from "../../../../testnet/harness/waiting.ts";
import { removeFuse } from "../../../../testnet/labs/failover/fuses.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";
import { qemuImg } from "../../data/layers/layer-host.ts";
import { RecordedHost } from "./recorded-host.ts";

const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";
const UUID = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001";
const VBD = { name: "vda", sizeBytes: 1 << 20 };
const record: DomainRecord = {
  id: ID,
  name: "web",
  hypervisor: "libvirt",
  memoryBytes: 256 << 20,
  vbds: [VBD],
  config: JSON.stringify({ uuid: UUID }),
  generation: 3,
  owner: "A",
  state: "running",
  createdAt: 0,
};

/** A host without migrations. */
const migrations = {
  outgoing: () => {},
  recheck: async () => {},
  forsake: async () => {},
} as unknown as Migrations;

let host: RecordedHost;
let paths: HostPaths;
let metadata: MemoryMetadata;
let elsewhere: Elsewhere;
let hypervisor: LibvirtHypervisor;
let domains: HostDomains;
let spec: DomainSpec;
let folder: DomainFolder;
let disk: string;
let leases: Leases | undefined;

function deps() {
  const hypervisors = new Map([["libvirt", hypervisor]]);
  const common = { self: "A", hostName: "alpha", log: NO_LOG, clock: systemClock };
  return { ...common, paths, metadata, domains, hypervisors, changed: () => {}, isMoving: () => false };
}

beforeEach(async () => {
  const root = mkdtempSync(join(tmpdir(), "lv-"));
  host = new RecordedHost(root, "9.0", join(root, "images"));
  const { libvirt, states, imageFolder } = host;
  paths = hostPaths(join(root, "data"));
  metadata = new MemoryMetadata();
  elsewhere = new Elsewhere(paths.dataDir);
  hypervisor = new LibvirtHypervisor({
    libvirt,
    states,
    elsewhere,
    runDir: paths.runDir,
    host: { socketFolder: "", imageFolder },
    qmp: new LibvirtConnections(libvirt),
    sockets: new LibvirtSockets(libvirt, async () => {}, root),
    root,
    stays: host.stays,
    arriving: new Map(),
    disksOf: (id) => metadata.vbds.list(id),
    endWindow: async () => {},
  });
  domains = new HostDomains({
    ...deps(),
    exports: new ExportRegistry(),
    attach: async (domain, options) => {
      await hypervisor.hasAllBlocks(domain);
      return NbdAttachment.open(options);
    },
  });
  mkdirSync(paths.domainFolder(ID), { recursive: true });
  await putDisk(hypervisor.arrivingFile(ID, "vda"));
  await metadata.journal.commit({ domain: record });
  await domains.vbds.startGeneration(record, await domains.vbds.vbdsOf(record));
  spec = domains.vbds.spec(record, await domains.vbds.vbdsOf(record));
  folder = new DomainFolder({ runDir: paths.runDir, id: ID });
  await folder.create(ID, { mode: "boot", spec });
  host.put("answers/asked", "");
  host.put("answers/list", "");
  says("shut off (unknown)");
});

afterEach(async () => {
  leases?.stop();
  if (leases !== undefined) await removeFuse(fencingFolder(paths.dataDir));
  leases = undefined;
  await domains.vbds.stopAll();
  rmSync(host.root, { recursive: true, maxRetries: 3 });
});

async function putDisk(path: string): Promise<void> {
  disk = host.put(path.slice(host.root.length), Buffer.alloc(VBD.sizeBytes));
  host.change("dumpxml--inactive", (xml) => xml.replace(/(?<=<source file=')[^']*/, path));
  await metadata.journal.commit({ vbds: [{ domain: ID, ...VBD, path, exportToken: "t" }] });
}

/** Sets the domain's state, in the words of `virsh domstate --reason`. */
function says(state: string): void {
  host.put("answers/domstate", state);
  host.recover("domstate");
}

function fallsSilent(): void {
  host.disconnectAt("domstate");
}

/** Returns the commands of these kinds that libvirt has got. */
function asked(...kinds: string[]): string[] {
  const commands = host.answer("asked").match(/^\S+/gm) ?? [];
  return commands.filter((command) => kinds.includes(command));
}

function sees(what: string, holds: () => unknown): Promise<unknown> {
  return until(what, async () => (await holds()) || undefined, { timeoutMs: 15_000 });
}

/** Takes the domain over anew, as `create --from-libvirt` does. Its definition has 64 MiB, and its guest 32 MiB. */
async function takeOver(edit = (xml: string) => xml, notes: string[] = []): Promise<DomainRecord> {
  await metadata.domains.remove(ID, { sync: true });
  host.put(HOOK_PATH, "");
  const recorded = readFileSync(join(import.meta.dirname, "recorded-domain.xml"), "utf8");
  const xml = edit(recorded.replace("/srv/vm.img", disk));
  host.put("answers/dumpxml--migratable", xml);
  host.put("answers/dumpxml--inactive", xml.replaceAll("32768", "65536"));
  const { name, config } = record;
  const vbds = [{ name: "vda", path: disk }];
  return domains.create({ name, config, vbds, hypervisor: "libvirt", memoryBytes: 64 << 20 }, (note) =>
    notes.push(note),
  );
}

test("a domain that cannot move is taken over and saved, unless that is because of a disk", async () => {
  const notes: string[] = [];
  says("running (booted)");
  host.giveQemu(UUID);
  await expect(takeOver((xml) => xml.replace("</disk>", "<transient/>$&"))).rejects.toThrow("<transient>");
  const record = await takeOver((xml) => xml.replace("</devices>", "<hostdev/>$&"), notes);
  expect(notes).toEqual([
    expect.stringMatching(/cannot migrate: .*<hostdev/),
    expect.stringContaining("each backup and replica lacks the host device"),
  ]);
  await expect(domains.survey(record)).rejects.toThrow("<hostdev");
  expect(JSON.parse((await domains.surveyToSave(record)).config).definition).toContain("65536");
});

test("a domain that is off stays off when it is taken over", async () => {
  const { id } = await takeOver();
  expect(await domains.mine(id)).toMatchObject({ state: "stopped" });
  expect(asked("start")).toEqual([]);
  expect(domains.vbds.attached).toEqual([]);
});

test("a domain cannot move while the hook reads another data folder, unless that is a link to this one", async () => {
  const record = await takeOver();
  const former = join(host.root, "former");
  host.put(HOOK_PATH, hookText(former, ""));
  await expect(domains.survey(record)).rejects.toThrow(`hook reads another data folder, ${former}`);
  symlinkSync(paths.dataDir, former);
  await expect(domains.survey(record)).resolves.toMatchObject({ id: record.id });
});

test("a guest that runs on after a drain's shutdown is still noted for `undrain`: it may end later", async () => {
  const { id } = await takeOver();
  says("running (booted)");
  host.fail("shutdown", "the guest agent does not answer");
  await expect(domains.stop(id, { isDrain: true })).rejects.toThrow("does not answer");
  expect(new DrainedFile(paths.drained).read()).toMatchObject([{ domain: id }]);
});

test("a start by `virsh` is seen after a start by Sojourn has failed", async () => {
  const { id } = await takeOver();
  host.fail("start", "Requested operation is not valid: network 'default' is not active");
  await expect(domains.start(id)).rejects.toThrow("is not active");
  says("running (booted)");
  expect(await hypervisor.status(id)).toEqual({ state: "running" });
});

test.each([
  { fault: "does not answer", call: "domstate", begin: fallsSilent },
  { fault: "dies", call: "undefine", begin: () => host.disconnectAt("undefine") },
  {
    fault: "refuses",
    call: "undefine",
    begin: () => host.fail("undefine", "cannot remove the saved memory"),
  },
])("a restored VM does not start with its old saved memory if libvirt $fault", async ({ call, begin }) => {
  const { id } = await takeOver();
  const [vbd] = await metadata.vbds.list(id);
  const restores = new PendingRestores({ ...deps(), nameOf: async (name) => name });
  const moves = [{ name: "vda", staged: `${disk}.restore-1`, path: disk, place: disk, isFixed: false }];
  const switching = { tokens: [vbd!.exportToken], renames: [] };
  const pending = { domain: id, stamp: "1", isNew: false, moves, switching };
  await restores.note(pending);
  host.change("dominfo", (text) => text.replace(/(?<=Managed save:\s+)no/, "yes"));
  begin();
  const unfinished = { code: "RESTORE_UNFINISHED" };
  await expect(restores.settle(pending)).rejects.toMatchObject(unfinished);

  // The next daemon finds the restore, too.
  domains.unfinishedRestores.clear();
  await restores.settleAll();
  const known = await domains.mine(id);
  for (const refused of [() => domains.start(id), () => domains.boot(known), () => domains.survey(known)])
    await expect(refused()).rejects.toMatchObject(unfinished);
  expect([asked("define", "start"), await elsewhere.hasLeft(UUID)]).toEqual([[], true]);

  host.recover(call);
  host.put("answers/asked", "");
  // The recorded host has no QEMU to start.
  host.fail("start", "no QEMU");
  await expect(domains.start(id)).rejects.toThrow("no QEMU");
  // The recorded host still has the definition after `undefine`, so the arrival removes it once more.
  expect(asked("undefine", "define", "start")).toEqual(["undefine", "undefine", "define", "start"]);
  expect(readdirSync(join(paths.dataDir, "restores"))).toEqual([]);
});

test("a running domain is taken over with its present memory, not with that of its next start", async () => {
  says("running (booted)");
  host.giveQemu(UUID);
  const surveyed = await domains.survey(await takeOver());
  await hypervisor.disown(surveyed.id);
  expect(surveyed).toMatchObject({ state: "running", memoryBytes: 32 << 20 });
});

test("a takeover that fails leaves the guest running, and no record", async () => {
  says("running (booted)");
  // The recorded host has no QEMU to connect to.
  await expect(takeOver()).rejects.toThrow("HYPERVISOR_NO_SUCH_DOMAIN");
  expect(asked("destroy")).toEqual([]);
  expect(await metadata.domains.list()).toEqual([]);
});

test("a shutdown waits while libvirt does not answer", async () => {
  says("running (booted)");
  const ended = hypervisor.shutdown(ID).then(() => "ended");
  await sees("the power button", () => asked("shutdown").length > 0);
  fallsSilent();
  const before = asked("domstate").length;
  const waits = sees("further questions", () => asked("domstate").length > before + 2).then(() => "waits");
  expect(await Promise.race([ended, waits])).toBe("waits");
  says("shut off (shutdown)");
  await ended;
});

test("nothing is started, closed or removed while libvirt does not answer", async () => {
  await domains.vbds.open(record);
  fallsSilent();
  for (const refused of [
    () => hypervisor.start(spec),
    () => hypervisor.adopt(spec),
    () => hypervisor.migrateIn(spec),
    () => releaseDomain(deps(), record),
    () => domains.purge(record),
  ])
    await expect(refused()).rejects.toThrow("libvirt does not answer");
  await domains.closeLeft(record);
  expect(domains.vbds.attached).toEqual([ID]);
  expect(asked("start", "destroy")).toEqual([]);
  expect(existsSync(disk)).toBe(true);
});

test("the old guest of a VM that has left stays watched if libvirt fails to end it", async () => {
  await elsewhere.leaves(UUID, [disk]);
  host.giveQemu(UUID, { "query-status": { return: { status: "running" } } });
  host.disconnectAt("undefine");
  await expect(hypervisor.destroy(ID)).rejects.toThrow("closed the connection");
  await sees("the end of the resumed guest", () => asked("destroy").length > 0);
});

test("a start ends a preserved crashed guest first, and leaves no paused guest if it fails", async () => {
  says("crashed (panicked)");
  // The recorded host has no QEMU to connect to.
  await expect(hypervisor.start(spec)).rejects.toThrow();
  expect(asked("start", "destroy")).toEqual(["destroy", "start", "destroy"]);
});

test("another VM with the same UUID is neither started nor replaced", async () => {
  host.change("dumpxml--inactive", (xml) => xml.replace(disk, "/srv/other.img"));
  await expect(hypervisor.start(spec)).rejects.toThrow("has another VM web with its UUID");
  await expect(hypervisor.migrateIn(spec)).rejects.toThrow("has another VM web with its UUID");
  expect(asked("start", "define", "destroy")).toEqual([]);
  expect(elsewhere.mayBeElsewhere(UUID)).toBe(false);
});

test("an arrival in new files removes the definition on the VM's old disks, and no other", async () => {
  host.change("dumpxml--inactive", (xml) => xml.replace(disk, "/srv/old.img"));
  await elsewhere.leaves(UUID, ["/srv/third.img"]);
  await expect(hypervisor.migrateIn(spec)).rejects.toThrow("has another VM web");
  await elsewhere.leaves(UUID, ["/srv/old.img"]);
  const twin = { ...spec, id: ID.replace("0b", "1c") };
  await expect(hypervisor.migrateIn(twin)).rejects.toThrow("has another VM web");
  await expect(hypervisor.resting.arrives(twin)).rejects.toThrow("has another VM web");
  expect(asked("undefine")).toEqual([]);
  // The arrival fails later, because this VM's settings have no XML.
  await expect(hypervisor.migrateIn(spec)).rejects.not.toThrow("has another VM web");
  expect(asked("undefine")).toEqual(["undefine"]);
});

test("an arrival in the VM's old files removes their definition, and with it the saved memory", async () => {
  await elsewhere.leaves(UUID, [disk]);
  // The arrival fails later, because this VM's settings have no XML.
  await expect(hypervisor.migrateIn(spec)).rejects.toThrow();
  expect(asked("undefine")).toEqual(["undefine"]);
});

test.each([
  ["another host's recovery point", "B", ["undefine", "start"]],
  ["this host's own last state", "A", ["start"]],
  ["its untouched disks", undefined, ["start"]],
])("an adoption keeps the old definition only with the VM's own disks: %s", async (_, source, commands) => {
  await disown(metadata, record, { host: "A", reason: "a new key" });
  await domains.openOwned();
  const whole = source && { generation: 4, point: { generation: 5, number: 1, atMs: 0 } };
  if (whole) {
    await metadata.journal.commit({
      ...(await wholeCommit(deps(), record, { source, state: "s", whole })),
      domain: { ...record, owner: "B", generation: 5, state: "away" },
    });
  }
  const points = {
    fromWhole: (_id: string, work: (state: unknown) => unknown) => work(whole),
    beforeAdoption: async () => ({ notes: [] }),
  };
  const sign = () => Buffer.alloc(64);
  const recovery = new DomainRecovery({
    ...deps(),
    migrations,
    points,
    sign,
  } as unknown as DomainRecoveryDeps);
  const word = { reason: "a test", user: "root", heard: 0, rival: undefined };
  // The recorded host has no QEMU to connect to.
  await expect(recovery.adopt(ID, word)).rejects.toMatchObject({
    code: "HYPERVISOR_NO_SUCH_DOMAIN",
  });
  expect(asked("undefine", "start")).toEqual(commands);
});

test("a domain with a qcow2 image does not start while it lacks blocks", async () => {
  await elsewhere.lacksBlocks(UUID, [disk]);
  const vbds = spec.vbds.map((vbd) => ({ ...vbd, isQcow2: true as const }));
  await expect(hypervisor.start({ ...spec, vbds })).rejects.toThrow("still lack blocks");
  expect(asked("start")).toEqual([]);
  expect(elsewhere.isLacking(UUID)).toBe(true);
});

test.each(["the start-up check", "the check for ended guests"])(
  "a guest that has ended with its host has crashed, if libvirt answers late and %s comes first",
  async (first) => {
    fallsSilent();
    await domains.openOwned();
    expect(await domains.mine(ID)).toMatchObject({ state: "running" });
    says("shut off (unknown)");
    if (first !== "the start-up check") await noteEnd(ID, { ...deps(), migrations });
    await sees("the crash", async () => (await domains.mine(ID)).state === "crashed");
  },
);

test("a guest that libvirt has started is found after a power cut has emptied the adapter's file", async () => {
  writeFileSync(join(folder.path, "domain.json"), "");
  says("running (booted)");
  await domains.openOwned();
  expect(await hypervisor.status(ID)).toEqual({ state: "running" });
  expect(await domains.mine(ID)).toMatchObject({ state: "running" });
});

test("the old definition of a VM that no host owns is found after a reboot without the adapter's folder", async () => {
  await disown(metadata, record, { host: "A", reason: "a new key" });
  await elsewhere.leaves(UUID, [disk]);
  await folder.remove();
  await domains.openOwned();
  await hypervisor.resting.forgetStay(spec);
  expect(asked("undefine")).toEqual(["undefine"]);
});

test.each(["the image folder", "the data folder"])("a release keeps a disk in %s", async (place) => {
  if (place === "the data folder") await putDisk(paths.vbdFile(ID, "vda"));
  expect((await releaseDomain(deps(), record)).vbds).toEqual([{ name: "vda", path: disk }]);
  expect(existsSync(disk)).toBe(true);
  expect(await metadata.domains.get(ID)).toBeUndefined();
});

test("a running domain whose vbds are not open is released, unless its QEMU uses one of our exports", async () => {
  const uses = (file: string): void =>
    host.giveQemu(UUID, { "query-named-block-nodes": { return: [{ file }] } });
  says("running (booted)");
  uses(`nbd+unix:///${spec.vbds[0]!.exportName}?socket=sojourn`);
  await expect(releaseDomain(deps(), record)).rejects.toThrow("still connected");
  uses("/srv/another.img");
  expect((await releaseDomain(deps(), record)).lines).toEqual(["it runs on"]);
  expect(asked("destroy")).toEqual([]);
});

test.each([
  ["", false],
  [".7", false],
  [".of-the-user", true],
])("a purge of a copy that never ran here deletes only Sojourn's file (ending %j)", async (ending, stays) => {
  await folder.remove();
  await putDisk(`${disk}${ending}`);
  expect(await domains.purge(record)).toEqual(stays ? [disk] : []);
  expect(existsSync(disk)).toBe(stays);
});

/** Makes the domain an old copy from before a release. Adds the domain that a second takeover has made. */
async function withTwin(owner: string, path: string): Promise<DomainRecord> {
  const old = { ...record, generation: 4, owner: "B", state: "away" } as const;
  const id = ID.replace(/.$/, "2");
  await metadata.journal.commit({ domain: old });
  await metadata.journal.commit({
    domain: { ...record, id, name: "shop", owner, state: owner === "A" ? "running" : "away" },
    vbds: [{ domain: id, ...VBD, path, exportToken: "u" }],
  });
  return old;
}

test.each([
  ["its own file", false],
  ["the copy's file", true],
])("an old copy is purged while a new domain with its UUID runs on %s", async (_, isShared) => {
  const old = await withTwin("A", isShared ? disk : host.put("images/new.img", ""));
  says("running (migrated)");
  await domains.purge(old);
  expect([existsSync(disk), existsSync(folder.path)]).toEqual([isShared, false]);
  expect(asked("destroy", "undefine")).toEqual([]);
});

test("a purge of an old copy keeps the refusal and the UEFI variables of a new domain that has left", async () => {
  const path = host.put("images/new.img", "");
  const old = await withTwin("B", path);
  const variables = host.put(host.states.nvramOf(UUID), "variables");
  await elsewhere.leaves(UUID, [path]);
  says("running (booted)");
  await expect(domains.purge(old)).rejects.toMatchObject({ code: "DOMAIN_STATE" });
  says("shut off (unknown)");
  await domains.purge(old);
  expect(await elsewhere.hasLeft(UUID)).toBe(true);
  expect([disk, path, variables].map((file) => existsSync(file))).toEqual([false, true, true]);
});

test.each(["purged", "retired"])(
  "a VM that was defined on other disks stays when the old copy is %s",
  async (how) => {
    const old = { ...record, generation: 4, owner: "B", state: "away" } as const;
    await metadata.journal.commit({ domain: old });
    await elsewhere.leaves(UUID, [disk]);
    host.change("dumpxml--inactive", (xml) => xml.replace(disk, "/srv/by-hand.img"));
    const files = [host.states.nvramOf(UUID), `/var/lib/libvirt/swtpm/${UUID}/tpm2/tpm2-00.permall`];
    for (const file of files) host.put(file, "state");
    if (how === "purged") await domains.purge(old);
    else await new DomainRecovery({ ...deps(), migrations } as unknown as DomainRecoveryDeps).retire(ID);
    expect(asked("destroy", "undefine")).toEqual([]);
    expect(files.map((file) => host.read(file))).toEqual(["state", "state"]);
    expect(await elsewhere.hasLeft(UUID)).toBe(how === "retired");
  },
);

test("a purge of an old copy removes the definition on the copy's former files", async () => {
  await elsewhere.leaves(UUID, ["/srv/former.img"]);
  host.change("dumpxml--inactive", (xml) => xml.replace(disk, "/srv/former.img"));
  const variables = host.put(host.states.nvramOf(UUID), "variables");
  await domains.purge({ ...record, generation: 4, owner: "B", state: "away" });
  expect([asked("undefine"), existsSync(variables)]).toEqual([["undefine"], false]);
});

test("a purge of an old copy removes a definition whose disk has no path now", async () => {
  await elsewhere.leaves(UUID, [disk]);
  host.change("dumpxml--inactive", (xml) => xml.replace(disk, ""));
  await domains.purge({ ...record, generation: 4, owner: "B", state: "away" });
  expect(asked("undefine")).toEqual(["undefine"]);
});

test("the file of a first migration that was cancelled can be removed", async () => {
  await metadata.domains.remove(ID, { sync: true });
  await putDisk(disk);
  expect(filesIn(await leftOverOf(deps())).map(({ path, stays }) => [path, stays])).toEqual([
    [disk, undefined],
  ]);
  expect((await removeItems(await leftOverOf(deps()), ID)).left).toEqual([]);
  expect(existsSync(disk)).toBe(false);
});

/** Lets libvirt list the VM db, whose disk is the file that `putDisk` has named last. */
function listOtherVm(): void {
  host.put("answers/list", "0ed92377-289d-4640-813c-98c76c2096a4 db");
}

test.each<[string, () => unknown]>([
  ["another VM of libvirt has it", listOtherVm],
  [
    "another VM of libvirt has it under another name",
    () => {
      symlinkSync(disk, `${disk}.link`);
      host.change("dumpxml--inactive", (xml) => xml.replace(disk, `${disk}.link`));
      listOtherVm();
    },
  ],
  ["libvirt does not answer", () => host.disconnectAt("list")],
  ["another host has put its own file there", () => renameSync(host.put("images/new", "theirs"), disk)],
  ["another host's guest has written to it", () => utimesSync(disk, 1, 1)],
])("the image of an old copy is not deleted if %s", async (_, meddle) => {
  const old = { ...record, generation: 4, owner: "B", state: "away" } as const;
  const vbds = await domains.vbds.identify(record);
  await domains.vbds.gate.accept(vbds);
  await metadata.journal.commit({ domain: old, vbds });
  meddle();
  expect(await domains.purge(old)).toEqual([disk]);
});

test("a host takes over no file in the image folder without a record of it", async () => {
  const place = () => placeOf({ hypervisor, paths }, record, { ...VBD, known: undefined });
  expect(await place()).toBe(`${disk}.1`);
  const copy = { domain: ID, ...VBD, path: await place() };
  await domains.vbds.gate.expect(copy);
  writeFileSync(copy.path, "another host was faster");
  await expect(domains.vbds.gate.open([copy])).rejects.toMatchObject({ code: "FILE_UNUSABLE" });
});

test("a layer that has become the disk of a VM of libvirt is not replaced", async () => {
  const layer = { disk: "vda", sha256: "a".repeat(64), sizeBytes: 1, format: "raw" } as const;
  const path = host.put(`images/${layerName(layer)}`, "committed");
  host.change("dumpxml--inactive", (xml) => xml.replace(disk, path));
  listOtherVm();
  await expect(domains.layers.store.write({ layer, path }, async () => undefined)).rejects.toThrow(
    "block commit",
  );
  expect(readFileSync(path, "utf8")).toBe("committed");
});

test.runIf(isInstalled("qemu-img"))("a changed backing file's remedy names the VM by its UUID", async () => {
  const base = host.put("images/base", Buffer.alloc(VBD.sizeBytes, 1));
  qemuImg("create", "-f", "qcow2", "-F", "raw", "-b", base, disk);
  const listed = `<backingStore type='file'><format type='raw'/><source file='${base}'/><backingStore/></backingStore>`;
  host.put("answers/dumpxml", host.answer("dumpxml--migratable").replace("<backingStore/>", listed));
  const overlaid = { ...record, config: JSON.stringify({ uuid: UUID, qcow2: ["vda"] }) };
  const vbds = await metadata.vbds.list(ID);
  const overlays = await domains.layers.examine(overlaid, vbds);
  await domains.layers.takeOver(ID, { overlays, vbds, note: () => undefined });
  rmSync(base);
  writeFileSync(base, Buffer.alloc(VBD.sizeBytes, 2));
  const config = withLayers(overlaid.config, layersIn(overlays));
  await expect(domains.layers.checked({ ...record, config })).rejects.toMatchObject({
    remedy: expect.stringContaining(`virsh edit ${UUID}`),
  });
});

test("the adapter's folder names no disk of a VM that was taken over", async () => {
  const { id } = await takeOver();
  expect(
    JSON.stringify((await new DomainFolder({ runDir: paths.runDir, id }).domain())!.spec.vbds),
  ).not.toContain(disk);
});

/** Lets a migration begin that brings the VM's disk as a qcow2 image. Returns the new file. */
async function beginOtherForm(): Promise<string> {
  await metadata.journal.commit({ domain: { ...record, generation: 4, owner: "B", state: "away" } });
  const room = { demand: async () => undefined };
  const arriving = { ...record, config: JSON.stringify({ uuid: UUID, qcow2: ["vda"] }) };
  expect(await beginOtherForms({ ...deps(), hypervisor, room }, arriving)).toEqual(["vda"]);
  return (await metadata.vbds.get(ID, "vda"))!.path;
}

test("a copy of another form is the replica again after a failed migration, and goes only after a whole one", async () => {
  const before = await metadata.vbds.get(ID, "vda");
  const next = await beginOtherForm();
  expect(await restoreFormerCopies(deps(), ID)).toEqual(["vda"]);
  expect([await metadata.vbds.get(ID, "vda"), existsSync(disk)]).toEqual([before, true]);
  // The second attempt is not cleaned up, as when its handover is taken back.
  for (const _attempt of [2, 3]) expect(await beginOtherForm()).toBe(next);
  await removeFormerCopies({ ...deps(), hypervisor }, ID);
  expect((await metadata.vbds.list(ID)).map(({ path }) => path)).toEqual([next]);
  expect(existsSync(disk)).toBe(false);
});

/** Starts the leases of a host on which the domain is guarded, and has no lease. */
async function guarded(): Promise<Leases> {
  await writeMark(paths.dataDir, ID, { hypervisor: "libvirt", uuid: UUID });
  const config = parseConfig({}, "a test");
  leases = hostLeases({
    ...deps(),
    config,
    domains: () => domains,
    outgoing: () => undefined,
    ended: () => {},
  });
  leases.vbdsAreOpen();
  return leases;
}

test.each(["says that it arrives", "is gone"])(
  "the fuse does not spare a running guest whose folder %s",
  async (how) => {
    await (how === "is gone" ? folder.remove() : folder.write({ mode: "incoming", spec }));
    says("paused (user)");
    await guarded();
    const isStill = (): boolean | undefined =>
      readSaved(fencingFolder(paths.dataDir)).order.wicks[ID]?.isStill;
    await sees("the fencing process spares the paused guest", isStill);
    says("running (unpaused)");
    await sees("the fencing process no longer spares it", () => isStill() === false);
  },
);

test("libvirt refuses a guarded domain after a repair, also when its mark is gone", async () => {
  await disown(metadata, record, { host: "A", reason: "a repair" });
  expect(await (await guarded()).forget(ID)).toBe(true);
  expect(await elsewhere.hasLeft(UUID)).toBe(true);
});

test("libvirt refuses a domain that no host owns from the daemon's start until its adoption", async () => {
  await disown(metadata, record, { host: "A", reason: "a new key" });
  await domains.openOwned();
  expect(await elsewhere.hasLeft(UUID)).toBe(true);
  // An adoption opens the vbds as their owner.
  await domains.vbds.open(record);
  expect(await elsewhere.hasLeft(UUID)).toBe(false);
});

test("libvirt refuses and forgets a protected domain that is off, when another host has adopted it", async () => {
  // `ownEnd` reads the writes of a protected domain that is off.
  const replication = {
    without: (_id: string, work: () => unknown) => work(),
    ownEnd: async (known: DomainRecord) => void (await domains.writesNow(known)),
  };
  const recovery = new DomainRecovery({
    ...deps(),
    migrations,
    replication,
  } as unknown as DomainRecoveryDeps);
  const mine = await recovery.testify(ID);
  const theirs = { ...mine, host: "B", claim: { owner: "B", generation: 4 }, guest: "running" } as const;
  await recovery.carryOut(ID, { asked: mine, theirs, description: undefined });
  expect(await metadata.domains.get(ID)).toMatchObject({ owner: "B" });
  expect(await elsewhere.hasLeft(UUID)).toBe(true);
  expect(asked("undefine")).toHaveLength(1);
});

test("memory in huge pages is told apart, because the host's free memory does not include them", () => {
  const xml = host.answer("dumpxml--migratable");
  const huge = xml.replace("</domain>", "<memoryBacking><hugepages/></memoryBacking>$&");
  const bytes = [xml, huge].map((it) => hypervisor.hugePageBytesOf(JSON.stringify({ uuid: UUID, xml: it })));
  expect(bytes).toEqual([0, 256 << 20]);
});

test("a disk that is attached between `fit` and the survey fails the snapshot, and the next one has it", async () => {
  const onlyFirst = (element: string): string => (element.includes(disk) ? element : "");
  host.change("dumpxml--inactive", (xml) => xml.replace(/<disk .*?<\/disk>/gs, onlyFirst));
  const fitted = await domains.fit(record);
  const path = host.put("images/second.raw", Buffer.alloc(VBD.sizeBytes));
  const source = `<driver name='qemu' type='raw'/><source file='${path}'/>`;
  const second = `<disk type='file' device='disk'>${source}<target dev='vdz' bus='virtio'/></disk>`;
  host.change("dumpxml--inactive", (xml) => xml.replace("</devices>", `${second}</devices>`));
  const surveyed = await domains.surveyToSave(fitted);
  await expect(domains.disks.refuseChanged(surveyed)).rejects.toThrow("has just changed the disk vdz");
  expect((await domains.fit(surveyed)).vbds.map(({ name }) => name)).toEqual(["vda", "vdz"]);
});

test.each([
  ["running (booted)", true],
  ["shut off (unknown)", false],
])("a disk with new data stays the VM's own when it closes, if its guest is %s: %s", async (state, isOwn) => {
  const { vbds } = domains;
  const vbd = (await metadata.vbds.get(ID, "vda"))!;
  writeFileSync(disk, Buffer.alloc(VBD.sizeBytes, 1));
  await vbds.gate.accept([vbd]);
  // So it looks if a guest writes for the first time after its disk's identity was compared.
  writeFileSync(disk, Buffer.alloc(VBD.sizeBytes, 2));
  await metadata.journal.commit({ vbds: [await identified(vbd)] });
  says(state);
  await vbds.open(record);
  const [closed] = await vbds.identify(record);
  expect((await vbds.gate.examine(closed!)).foreign === undefined).toBe(isOwn);
});
