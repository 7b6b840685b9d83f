import { execSync, spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, expect, onTestFinished, test, vi } from "vitest";
import { hostPaths } from "../../../../../node/config/host-paths.ts";
import { NbdAttachment } from "../../../../../node/data/attachment/nbd-attachment.ts";
import { releaseDomain } from "../../../../../node/data/domains/changes/release.ts";
import { nameAlso } from "../../../../../node/data/domains/changes/released-files.ts";
import { HostDomains } from "../../../../../node/data/domains/host-domains.ts";
import type { Hypervisor } from "../../../../../node/hypervisors/hypervisor.ts";
import { QemuHypervisor } from "../../../../../node/hypervisors/qemu/qemu-hypervisor.ts";
import { QmpConnections } from "../../../../../node/hypervisors/qmp/qmp-connections.ts";
import { XenHypervisor } from "../../../../../node/hypervisors/xen/xen-hypervisor.ts";
import { systemClock } from "../../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../../node/system/log.ts";
import { startTimeOf } from "../../../../../node/system/process-start.ts";
import { WasmHypervisor } from "../../../../../node/test-guest/wasm-hypervisor.ts";
import type { DomainRecord } from "../../../../../storage/metadata/records.ts";
import { ExportRegistry } from "../../../../../storage/nbd/export-registry.ts";
import { MemoryMetadata } from "../../../../storage/metadata/memory-metadata.ts";

const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";
const SIZE_BYTES = 1 << 20;

let folder: string;
let metadata: MemoryMetadata;
let domains: HostDomains;
/** The domain has two disks: a file that the user had before, and one that Sojourn has created. */
let theirs: string;
let ours: string;

beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sj-release-"));
  metadata = new MemoryMetadata();
  const paths = hostPaths(join(folder, "data"));
  const { runDir } = paths;
  theirs = join(folder, "theirs.img");
  ours = paths.vbdFile(ID, "data");
  mkdirSync(dirname(ours), { recursive: true });
  for (const path of [theirs, ours]) writeFileSync(path, Buffer.alloc(SIZE_BYTES, path));
  // A program that takes the place of xl, on a host without domains.
  const xl = join(folder, "xl");
  writeFileSync(xl, "#!/bin/sh\n", { mode: 0o755 });
  const host = {
    xl,
    kernelFolder: paths.kernels,
    configFolder: join(folder, "xen", "sojourn"),
    zfsDataset: "tank",
  };
  mkdirSync(host.configFolder, { recursive: true });
  const qemu = { executable: "qemu-system-x86_64", acceleration: "kvm", extraArguments: true } as const;
  const qmp = new QmpConnections();
  domains = new HostDomains({
    self: "A",
    hostName: "alpha",
    paths,
    metadata,
    exports: new ExportRegistry(),
    clock: systemClock,
    hypervisors: new Map<string, Hypervisor>([
      ["xen", new XenHypervisor({ runDir, host, qmp })],
      ["qemu", new QemuHypervisor({ runDir, host: { ...qemu, kernelFolder: paths.kernels }, qmp })],
      ["wasm", new WasmHypervisor({ runDir })],
    ]),
    attach: (_domain, options) => NbdAttachment.open(options),
    log: NO_LOG,
    changed: () => {},
  });
});
afterEach(() => {
  vi.unstubAllEnvs();
  rmSync(folder, { recursive: true });
});

async function recordOf(hypervisor: string, config = "{}"): Promise<DomainRecord> {
  const files = { root: theirs, data: ours };
  const vbds = Object.keys(files).map((name) => ({ name, sizeBytes: SIZE_BYTES }));
  const record: DomainRecord = {
    id: ID,
    name: "web",
    hypervisor,
    memoryBytes: 512 << 20,
    config,
    vbds,
    generation: 3,
    owner: "A",
    state: "stopped",
    createdAt: 0,
  };
  const rows = Object.entries(files).map(([name, path]) => {
    return { domain: ID, name, path, sizeBytes: SIZE_BYTES, exportToken: "t" };
  });
  await metadata.journal.commit({ domain: record, vbds: rows });
  return record;
}

function release(record: DomainRecord) {
  return releaseDomain({ domains, metadata, paths: hostPaths(join(folder, "data")) }, record);
}

test("a released Xen domain gets an xl configuration with its own disks, and Sojourn forgets the domain", async () => {
  const before = readFileSync(ours);
  const config = JSON.stringify({ type: "hvm", vdevs: ["hda", "hdb"], backend: "phy" });
  const released = await release(await recordOf("xen", config));
  const file = join(folder, "xen", "web.cfg");
  expect(released).toMatchObject({ file, lines: [expect.stringContaining(`xl create ${file}`)] });
  const [root, data] = released.vbds;
  expect(root).toEqual({ name: "root", path: theirs });
  expect(readFileSync(data!.path).equals(before)).toBe(true);
  const text = readFileSync(file, "utf8");
  expect(text).toContain(`"format=raw, vdev=hda, access=rw, target=${theirs}"`);
  expect(text).toContain(`"format=raw, vdev=hdb, access=rw, target=${data!.path}"`);
  expect(text).not.toMatch(/script|block-sojourn/);
  expect(await metadata.domains.get(ID)).toBeUndefined();
  expect(await metadata.vbds.list(ID)).toEqual([]);
  expect(existsSync(ours)).toBe(false);
  expect(readdirSync(join(folder, "data", "vbds"))).toEqual(["released"]);
});

test("a release keeps a volume that Sojourn has created", async () => {
  const [volume, calls] = [`tank/sojourn-${ID}-root`, join(folder, "calls")];
  const zfs = `#!/bin/sh\necho "$*" >>${calls}\ncase $* in *snapshot*) ;; list*) echo ${volume} ;; esac\n`;
  writeFileSync(join(folder, "zfs"), zfs, { mode: 0o755 });
  writeFileSync(calls, "");
  vi.stubEnv("PATH", `${folder}:${process.env.PATH}`);
  theirs = `/dev/zvol/${volume}`;
  const { vbds } = await release(await recordOf("xen"));
  expect(vbds[0]!.path).toBe(theirs);
  expect(readFileSync(calls, "utf8")).not.toContain("destroy");
});

test("a release names a disk that was set aside, and does not call it needless", async () => {
  const aside = `${ours}.aside-2-1`;
  writeFileSync(aside, "the last writes");
  expect((await release(await recordOf("qemu"))).lines).toContain(`left as it is: ${aside}`);
});

test("a release does not end a QEMU that does not answer", async () => {
  const qemu = spawn("cat");
  onTestFinished(() => void qemu.kill());
  const record = await recordOf("qemu");
  const run = join(hostPaths(join(folder, "data")).runDir, ID);
  mkdirSync(run, { recursive: true });
  const guest = { pid: qemu.pid, startTime: startTimeOf(qemu.pid!) };
  writeFileSync(join(run, "process.json"), JSON.stringify(guest));
  await expect(release(record)).rejects.toMatchObject({
    code: "RELEASE_REFUSED",
    remedy: expect.stringContaining("`sojourn destroy web`"),
  });
  expect(await domains.hypervisor("qemu").status(ID)).toMatchObject({ isSilent: true });
  await domains.hypervisor("qemu").destroy(ID);
  await release(record);
});

test("a release is refused while a file that it has to move is missing, and its remedy leads out", async () => {
  const record = await recordOf("xen");
  rmSync(ours);
  const command = `truncate --size ${SIZE_BYTES} ${ours}`;
  await expect(release(record)).rejects.toMatchObject({
    code: "RELEASE_REFUSED",
    remedy: expect.stringContaining(command),
  });
  expect(await metadata.vbds.get(ID, "data")).toMatchObject({ path: ours });
  expect(existsSync(join(folder, "xen", "web.cfg"))).toBe(false);
  execSync(command);
  for (const { path } of (await release(record)).vbds) expect(existsSync(path)).toBe(true);
});

test("a release stays within its folders, whatever name another host gave the domain before", async () => {
  const { vbds } = await release({ ...(await recordOf("qemu")), name: "../../../elsewhere" });
  expect(vbds[1]!.path).toBe(join(folder, "data", "vbds", "released", `${ID}-${ID.slice(0, 8)}`, "data.raw"));
});

test("a release refuses to overwrite an xl configuration, and then leaves the domain as it is", async () => {
  const file = join(folder, "xen", "web.cfg");
  writeFileSync(file, "name = 'web'\n");
  const record = await recordOf("xen");
  await expect(release(record)).rejects.toMatchObject({
    code: "RELEASE_REFUSED",
    remedy: expect.stringContaining(`mv ${file}`),
  });
  expect(readFileSync(file, "utf8")).toBe("name = 'web'\n");
  expect(await metadata.domains.get(ID)).toEqual(record);
  rmSync(file);
  await release(record);
});

test("a release that was interrupted can be repeated", async () => {
  const record = await recordOf("xen");
  const { remove } = metadata.domains;
  metadata.domains.remove = () => Promise.reject(new Error("the power fails"));
  await expect(release(record)).rejects.toThrow("the power fails");
  metadata.domains.remove = remove;
  const { vbds } = await release(record);
  for (const { path } of vbds) expect(existsSync(path)).toBe(true);
});

test("a released QEMU domain gets a QEMU command line with its own disks", async () => {
  const { lines, vbds, file } = await release(await recordOf("qemu", '{"cpus":2}'));
  expect(file).toBeUndefined();
  expect(lines).toHaveLength(1);
  expect(lines[0]).toMatch(/^this starts it: qemu-system-x86_64 -name guest=web .*-serial mon:stdio$/);
  for (const { path } of vbds) expect(lines[0]).toContain(`"filename":"${path}"`);
  expect(lines[0]).not.toMatch(/nbd|-qmp|pidfile|no-shutdown/);
});

test("a released QEMU domain keeps its own arguments, and its console stays the first serial port", async () => {
  const own = ["-chardev", "null,id=mine", "-serial", "chardev:mine", "-no-shutdown"];
  const { lines } = await release(await recordOf("qemu", JSON.stringify({ arguments: own })));
  expect(lines[0]).toContain(`-serial mon:stdio ${own.join(" ")}`);
});

test("a test guest cannot be released, because no other program can run it", async () => {
  await expect(release(await recordOf("wasm"))).rejects.toMatchObject({
    code: "RELEASE_REFUSED",
    remedy: expect.stringContaining("--purge --only-copy"),
  });
  expect(existsSync(ours)).toBe(true);
});

test("a file that is missing gets no second name", async () => {
  await expect(nameAlso(join(tmpdir(), randomUUID()), join(tmpdir(), randomUUID()))).rejects.toThrow(
    "ENOENT",
  );
});
