/** Tests how layers are made from real images, how they travel, and when they are deleted. */

import { randomBytes, randomUUID } from "node:crypto";
import {
  copyFileSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  renameSync,
  rmSync,
  statSync,
  truncateSync,
  utimesSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { Reading } from "../../../../node/data/backup/reading.ts";
import { openLayers } from "../../../../node/data/backup/served-layers.ts";
import { filesIn, removeItems } from "../../../../node/data/domains/copies/left-over-items.ts";
import { LayerGate } from "../../../../node/data/domains/disks/gate/layer-gate.ts";
import { LayerNotes } from "../../../../node/data/domains/layers/layer-notes.ts";
import { LayerStore } from "../../../../node/data/domains/layers/layer-store.ts";
import {
  prepareReplaced,
  removeReplaced,
  replacedStates,
} from "../../../../node/data/restore/replaced-states.ts";
import { backingOf, readChain } from "../../../../node/hypervisors/backing-chain.ts";
import { parseXenConfig } from "../../../../node/hypervisors/xen/config.ts";
import { xlConfig } from "../../../../node/hypervisors/xen/xl-config.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { type DiskLayer, layerName, layersOf, withLayers } from "../../../../protocol/layers.ts";
import { withLayerIn } from "../../../../storage/blocks/qcow2-backing.ts";
import { Qcow2FileStore } from "../../../../storage/blocks/qcow2-file-store.ts";
import { otherFileOf, readHead } from "../../../../storage/blocks/qcow2-layout.ts";
import { occupiedBytes } from "../../../../storage/files/path-size.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";
import { lackFor, SmallDisk } from "../../../small-disk.ts";
import { type MemoryConnection, MemoryHub } from "../../transport/memory-network.ts";
import { withGate } from "../domains/disks/gate/lone-gate.ts";
import { LayerHost, layersAt, qemuImg, recordOf, sha256Of } from "./layer-host.ts";

const MIB = 1 << 20;
let folder: string;
let images: string;
let base: string;
let alpha: LayerHost;
let beta: LayerHost;

beforeEach(async () => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-layers-"));
  images = join(folder, "images");
  mkdirSync(images);
  base = join(folder, "base.img");
  // Two MiB that do not shrink, one of text, and a hole at the end.
  writeFileSync(base, Buffer.concat([randomBytes(2 * MIB), Buffer.alloc(MIB, "a cloud image ")]), {
    mode: 0o644,
  });
  truncateSync(base, 5 * MIB);
  await startHosts("qemu");
});

async function startHosts(kind: "qemu" | "xen", betasFolder = folder): Promise<void> {
  const hub = new MemoryHub();
  [alpha, beta] = [new LayerHost("alpha", folder, hub, kind), new LayerHost("beta", betasFolder, hub, kind)];
  await beta.serve();
  for (const host of [alpha, beta]) await host.network.start();
}

afterEach(() => rmSync(folder, { recursive: true }));

function overlay(name: string, lower = base, format = "raw", ...options: string[]): string {
  const path = join(images, name);
  qemuImg("create", "-q", "-f", "qcow2", ...options, "-b", lower, "-F", format, path);
  return path;
}

function folderOnBeta({ id }: DomainRecord): string {
  return beta.paths.domainFolder(id);
}

function namesOf(record: DomainRecord): string[] {
  return layersOf(record).map(layerName);
}

describe.skipIf(!isInstalled("qemu-img"))("taking over an overlay", () => {
  it("writes only its header, and `release` puts that back", async () => {
    const old = overlay("old.qcow2", "../base.img", "raw", "-o", "compat=0.10,cluster_size=512");
    const box = overlay("box.qcow2", old, "qcow2");
    const top = overlay("top.qcow2", "box.qcow2", "qcow2");
    const factsOf = (path: string): unknown[] => [
      sha256Of(path),
      statSync(path).mode,
      statSync(path).mtimeMs,
    ];
    const before = [base, old, box].map(factsOf);
    const record = await alpha.takeOver(top);
    expect(readChain(top).map(({ path }) => path)).toEqual(namesOf(record).map((name) => join(images, name)));
    for (const layer of layersOf(record)) expect(sha256Of(join(images, layerName(layer)))).toBe(layer.sha256);
    expect(statSync(join(images, namesOf(record)[2]!)).ino).toBe(statSync(base).ino);
    qemuImg("compare", "-f", "qcow2", "-F", "raw", top, base);
    expect(await alpha.layers.release(record, [{ name: "root", path: top }])).toEqual([
      `${top} names its backing file box.qcow2 again`,
    ]);
    await alpha.purge(record);
    expect(backingOf(top)).toEqual({ name: "box.qcow2", format: "qcow2" });
    expect([base, old, box].map(factsOf)).toEqual(before);
    expect(layersAt(images)).toEqual([]);
  });

  it("notices a base that its owner writes to, but not one that is only touched", async () => {
    const record = await alpha.takeOver(overlay("top.qcow2"));
    utimesSync(base, 1, 1);
    expect(await alpha.layers.checked(record)).toBe(record.config);
    writeFileSync(base, "changed", { flag: "r+" });
    await expect(alpha.layers.checked(record)).rejects.toMatchObject({ code: "LAYER_CHANGED" });
  });

  it("keeps the old contents of a base that its owner replaces, also after `release`", async () => {
    const top = overlay("top.qcow2");
    const record = await alpha.takeOver(top);
    writeFileSync(`${base}.new`, randomBytes(MIB));
    renameSync(`${base}.new`, base);
    expect(await alpha.layers.checked(record)).toBe(record.config);
    expect((await alpha.layers.release(record, [{ name: "root", path: top }]))[0]).toContain("has changed");
    await alpha.purge(record);
    expect(sha256Of(readChain(top)[0]!.path)).toBe(layersOf(record)[0]!.sha256);
  });

  it("keeps the layer and the old name of an overlay that is missing at `release`", async () => {
    const top = overlay("top.qcow2");
    const disks = [{ name: "root", path: top }];
    const record = await alpha.takeOver(top);
    const away = join(folder, "away.qcow2");
    renameSync(top, away);
    expect
      .soft(await alpha.layers.release(record, disks))
      .toEqual([expect.stringContaining(`${top} is missing`), expect.stringContaining("will not delete")]);
    await alpha.layers.giveBack(record, disks);
    await alpha.purge(record);
    renameSync(away, top);
    qemuImg("compare", "-f", "qcow2", "-F", "raw", top, base);
    await alpha.layers.release(await alpha.takeOver(top), disks);
    expect(backingOf(top)?.name).toBe(base);
  });

  it("forgets the layers of a disk that has become one file", async () => {
    const top = overlay("top.qcow2");
    const record = await alpha.takeOver(top);
    qemuImg("rebase", "-f", "qcow2", "-b", "", top);
    expect(await alpha.layers.checked(record)).toBe('{"qcow2":["root"]}');
  });

  it("keeps the layers of a disk whose header is damaged, because its recovery points need them", async () => {
    const top = overlay("top.qcow2");
    const record = await alpha.takeOver(top);
    writeFileSync(top, Buffer.alloc(4096), { flag: "r+" });
    expect(await alpha.layers.checked(record)).toBe(record.config);
  });

  it("is not put into a missing folder of libvirt's, which would hide that the folder is missing", async () => {
    const [layer] = layersOf(await alpha.takeOver(overlay("top.qcow2")));
    const unmounted = join(folder, "unmounted");
    const notes = new LayerNotes(alpha.paths.dataDir, NO_LOG);
    const { paths, metadata } = alpha;
    const gate = new LayerGate({
      paths,
      metadata,
      hypervisors: new Map(),
      log: NO_LOG,
      ownersOf: async () => [],
    });
    const store = new LayerStore(notes, { gate, room: undefined, isForeign: (path) => path === unmounted });
    const placed = { layer: layer!, path: join(unmounted, layerName(layer!)) };
    await expect(store.put(placed)).rejects.toMatchObject({ code: "FILE_UNUSABLE" });
    await expect(store.write(placed, async () => undefined)).rejects.toMatchObject({ code: "FILE_UNUSABLE" });
    expect(existsSync(unmounted)).toBe(false);
    mkdirSync(unmounted);
    expect(await store.put(placed)).toBe(true);
  });

  it("is refused if its guest could read another VM's disk, or a file that is no image", async () => {
    const disk = overlay("disk.qcow2");
    await alpha.takeOver(disk);
    await expect(alpha.takeOver(overlay("above.qcow2", disk, "qcow2"))).rejects.toThrow("the disk of a VM");
    writeFileSync(join(folder, "notes"), "some text");
    await expect(alpha.takeOver(overlay("top.qcow2", join(folder, "notes")))).rejects.toThrow(
      "no disk image",
    );
  });

  it.each([
    ["is missing", "gone.img", "raw"],
    ["is not a local file", "nbd://server/base", "raw"],
    ["is its own backing file", "top.qcow2", "qcow2"],
    ["has the format vmdk", "../base.img", "vmdk"],
    ["is not a qcow2 image", "../base.img", "qcow2"],
  ])("is refused if the backing file %s", async (reason, name, format) => {
    const top = join(images, "top.qcow2");
    qemuImg(
      "create",
      "-q",
      "-f",
      "qcow2",
      "-u",
      "-b",
      `./${name}`.replace("./nbd", "nbd"),
      "-F",
      format,
      top,
      "1M",
    );
    await expect(alpha.takeOver(top)).rejects.toThrow(reason);
    expect(readdirSync(images)).toEqual(["top.qcow2"]);
  });
});

describe.skipIf(!isInstalled("qemu-img"))("the state that a restore replaces", () => {
  it("has its base images in its folder, which take no space", async () => {
    const top = overlay("top.qcow2", overlay("box.qcow2"), "qcow2");
    const record = await alpha.takeOver(top);
    const { paths, metadata } = alpha;
    const vbds = await metadata.vbds.list(record.id);
    const plan = { stamp: "now", disks: [{ present: vbds[0], place: top, isFixed: false }] };
    const deps = withGate({ paths, metadata, self: "alpha" });
    for (const { from, to } of await prepareReplaced(deps, { plan, record, vbds, reserves: [], atMs: 0 }))
      renameSync(from, to);
    const [state] = filesIn(await replacedStates(deps));
    qemuImg("compare", "-f", "qcow2", "-F", "raw", join(state!.path, "root.qcow2"), base);
    expect(state!.bytes).toBeLessThan(MIB);
    await removeReplaced(deps.domains.vbds.gate, record.id, state!.path);
    expect(layersAt(images)).toHaveLength(2);
  });
});

describe.skipIf(!isInstalled("qemu-img"))("a layer", () => {
  it("travels once, compressed and without its holes, and only its owner can read it", async () => {
    const top = overlay("one.qcow2", overlay("box.qcow2"), "qcow2");
    const [one, two] = [await alpha.takeOver(top), await alpha.takeOver(overlay("two.qcow2"))];
    const { sentBytes } = (await alpha.send(one, "beta")) as { sentBytes: number };
    expect(sentBytes / (2 * MIB)).toBeCloseTo(1, 1);
    expect(await beta.layers.lackedBy(two)).toEqual([]);
    expect(await alpha.send(two, "beta")).toEqual({ kind: "there", sentBytes: 0 });
    const arrived = join(folderOnBeta(two), namesOf(two)[0]!);
    expect(statSync(arrived)).toMatchObject({ nlink: 2, mode: 0o100400, size: 5 * MIB });
    expect(occupiedBytes(arrived)).toBeLessThan(4 * MIB);
    copyFileSync(top, join(folderOnBeta(one), "root.qcow2"));
    qemuImg("compare", "-f", "qcow2", "-F", "raw", join(folderOnBeta(one), "root.qcow2"), base);
  });

  it("goes on by itself after a cut link", async () => {
    const record = await alpha.takeOver(overlay("top.qcow2"));
    let cuts = 0;
    const outcome = await alpha.send(record, "beta", {
      onProgress: ({ doneBytes }) => {
        if (doneBytes >= 2 * MIB && cuts++ === 0) (alpha.network.connections()[0] as MemoryConnection).cut();
      },
    });
    expect(outcome.kind).toBe("there");
    expect(sha256Of(join(folderOnBeta(record), namesOf(record)[0]!))).toBe(sha256Of(base));
  });

  it.each([
    ["sound", 0.5],
    ["damaged", 2.5],
  ])("goes on from the %s part that an earlier attempt has left", async (state, sentMib) => {
    const record = await alpha.takeOver(overlay("top.qcow2"));
    const part = join(folderOnBeta(record), `.${namesOf(record)[0]}.part`);
    mkdirSync(folderOnBeta(record));
    copyFileSync(base, part);
    truncateSync(part, 1.5 * MIB);
    if (state === "damaged") writeFileSync(part, "lost", { flag: "r+" });
    const { sentBytes } = (await alpha.send(record, "beta")) as { sentBytes: number };
    expect(sentBytes / MIB).toBeCloseTo(sentMib, 1);
    expect(layersAt(folderOnBeta(record))).toEqual(namesOf(record));
  });

  it("is refused by a host without spare space, and arrives when there is some", async () => {
    const record = await alpha.takeOver(overlay("top.qcow2"));
    beta.limits.freeBytesMin = Number.MAX_SAFE_INTEGER;
    expect(await alpha.send(record, "beta")).toMatchObject({ kind: "refused", code: "DESTINATION_FULL" });
    expect(existsSync(join(folderOnBeta(record), namesOf(record)[0]!))).toBe(false);
    beta.limits.freeBytesMin = 1;
    expect((await alpha.send(record, "beta")).kind).toBe("there");
  });

  it.skipIf(lackFor("ext4"))(
    "keeps its part when the disk fills under it, and goes on from there",
    async () => {
      const disk = new SmallDisk("ext4");
      try {
        writeFileSync(base, randomBytes(12 * MIB));
        await startHosts("qemu", disk.path);
        const record = await alpha.takeOver(overlay("top.qcow2"));
        let ballast: string | undefined;
        const outcome = await alpha.send(record, "beta", {
          onProgress: ({ doneBytes }) => {
            if (doneBytes >= 8 * MIB) ballast ??= disk.fill();
          },
        });
        expect(outcome).toMatchObject({
          kind: "refused",
          code: expect.stringMatching(/^(STORAGE_FAILED|DESTINATION_FULL)$/),
        });
        expect(layersAt(folderOnBeta(record))).toEqual([`.${namesOf(record)[0]}.part`]);
        for (const path of [ballast, `${ballast}.rest`]) rmSync(path!);
        const { sentBytes } = (await alpha.send(record, "beta")) as { sentBytes: number };
        expect(sentBytes).toBeLessThan(11 * MIB);
        expect(sha256Of(join(folderOnBeta(record), namesOf(record)[0]!))).toBe(sha256Of(base));
      } finally {
        disk.remove();
      }
    },
  );

  it("does not get its name if its source changes while it is sent", async () => {
    const record = await alpha.takeOver(overlay("top.qcow2"));
    const sending = alpha.send(record, "beta", {
      onProgress: ({ doneBytes }) => void (doneBytes === 0 && writeFileSync(base, "changed", { flag: "r+" })),
    });
    await expect(sending).rejects.toMatchObject({ code: "LAYER_CHANGED" });
    expect(layersAt(folderOnBeta(record))).toEqual([]);
  });

  it("is refused if it names a file of the host, even if the host has it as a raw layer", async () => {
    const path = overlay("naming.qcow2");
    const layer = {
      disk: "root",
      sha256: await alpha.layers.store.sha256Of({ path }),
      sizeBytes: statSync(path).size,
    };
    const withOne = (one: DiskLayer): DomainRecord =>
      recordOf({
        id: randomUUID(),
        name: "web",
        hypervisor: "qemu",
        config: withLayers('{"qcow2":["root"]}', [one]),
      });
    const refusal = { kind: "refused", reason: expect.stringContaining("names a backing file") };
    expect(await alpha.send(withOne({ ...layer, format: "qcow2" }), "beta")).toMatchObject(refusal);
    expect((await alpha.send(withOne({ ...layer, format: "raw" }), "beta")).kind).toBe("there");
    expect(await alpha.send(withOne({ ...layer, format: "qcow2" }), "beta")).toMatchObject(refusal);
    const outside = withOne({ ...layer, disk: "../../root", format: "raw" });
    expect(await alpha.send(outside, "beta")).toMatchObject({ code: "PEER_MISBEHAVED" });
    await expect(beta.layers.place(outside)).rejects.toMatchObject({ code: "PEER_MISBEHAVED" });
  });

  it("is the only file that an arriving header may name, and only with its format", async () => {
    const top = overlay("top.qcow2");
    const own = readHead(top).subarray(0, 4096);
    const [layer] = namesOf(await alpha.takeOver(top));
    const right = readHead(top).subarray(0, 4096);
    const copy = join(folder, "copy");
    writeFileSync(copy, "");
    const store = Qcow2FileStore.open(copy, { sizeBytes: MIB, layer });
    const otherLayer = withLayerIn(own, layerName({ sha256: "0".repeat(64), format: "raw" }))!;
    const otherFormat = Buffer.from(right.toString("latin1").replace("\x03raw", "\x03qed"), "latin1");
    for (const head of [own, otherLayer, otherFormat])
      expect(() => store.write(0, head)).toThrow("backing file");
    await store.write(0, right);
    await store.close();
    expect([otherFileOf(copy, layer), otherFileOf(copy)]).toEqual([undefined, "backing file"]);
  });

  it("is deleted with the last VM or image that names it", async () => {
    const paths = [overlay("one.qcow2"), overlay("two.qcow2")];
    const [one, two] = [await alpha.takeOver(paths[0]!), await alpha.takeOver(paths[1]!)];
    for (const path of paths) rmSync(path);
    await alpha.purge(one);
    expect(layersAt(images)).toEqual(namesOf(two));
    const clone = overlay("clone.qcow2", namesOf(two)[0]!);
    await alpha.purge(two);
    expect(layersAt(images)).toEqual(namesOf(two));
    const three = await alpha.takeOver(clone);
    rmSync(clone);
    await alpha.purge(three);
    expect(layersAt(images)).toEqual([]);
    expect(existsSync(base)).toBe(true);
  });

  it("is left over if its VM does not follow", async () => {
    const record = await alpha.takeOver(overlay("top.qcow2"));
    await alpha.send(record, "beta");
    expect(filesIn(await beta.layers.leftOver())).toMatchObject([{ domain: record.id }]);
    await removeItems(await beta.layers.leftOver(), record.id);
    expect(readdirSync(beta.paths.vbds)).toEqual([]);
  });
});

it("brings a Xen VM the kernel and the CD that its next host lacks, outside that host's folder of kernels", async () => {
  await startHosts("xen");
  const settings = {
    type: "hvm",
    kernel: "vmlinuz",
    initrd: "initrd",
    cdroms: [{ vdev: "hdc", image: "tools.iso" }],
  };
  for (const name of ["vmlinuz", "initrd", "tools.iso"]) writeFileSync(join(alpha.paths.kernels, name), name);
  writeFileSync(join(beta.paths.kernels, "initrd"), "initrd");
  // The same name and size, but another kernel.
  writeFileSync(join(beta.paths.kernels, "vmlinuz"), "VMLINUZ");
  const domain = { id: randomUUID(), name: "web", hypervisor: "xen", config: JSON.stringify(settings) };
  const record = recordOf({
    ...domain,
    config: withLayers(domain.config, await alpha.layers.fileLayers(domain)),
  });
  await alpha.send(record, "beta");
  const [kernel, , cd] = namesOf(record).map((name) => join(beta.paths.layers, name));
  const host = {
    xl: "xl",
    configFolder: "",
    kernelFolder: beta.paths.kernels,
    layerFolder: beta.paths.layers,
  };
  const vbds = [{ name: "root", sizeBytes: MIB, socketPath: "", exportName: "" }];
  const text = xlConfig({ ...record, vbds }, parseXenConfig(record.config), host);
  expect(text).toContain(`kernel = "${kernel}"\nramdisk = "${join(beta.paths.kernels, "initrd")}"`);
  expect(text).toContain(`target=${cd}`);
  expect(readdirSync(beta.paths.kernels)).toEqual(["initrd", "vmlinuz"]);
  // The next host gets the kernel from this one.
  expect((await beta.layers.fileLayers(record))[0]).toEqual(layersOf(record)[0]);
});

it("a backup has a kernel that this host has as a file of its own, and names one that it lacks", async () => {
  await startHosts("xen");
  const config = JSON.stringify({ kernel: "vmlinuz", initrd: "initrd" });
  const domain = { id: randomUUID(), name: "web", hypervisor: "xen", config };
  for (const name of ["vmlinuz", "initrd"]) writeFileSync(join(alpha.paths.kernels, name), name);
  writeFileSync(join(beta.paths.kernels, "vmlinuz"), "vmlinuz");
  const record = recordOf({ ...domain, config: withLayers(config, await alpha.layers.fileLayers(domain)) });
  const { layers, stores, warning } = await openLayers(beta.layers, record, new Reading());
  for (const { store } of stores) await store.close();
  expect(layers.map(({ file }) => file)).toEqual([namesOf(record)[0]]);
  expect(warning).toContain("the backup lacks initrd");
});

describe.skipIf(!isInstalled("qemu-img"))("the file below a new external snapshot", () => {
  /** Gives beta an older copy of the disk, of a VM that `owner` has. Returns the bytes that alpha then sends. */
  async function sentBytesIf(owner: string): Promise<number> {
    const path = join(beta.paths.vbds, "root.raw");
    // More than one `compare` covers, and no whole number of chunks.
    truncateSync(base, 64 * MIB);
    writeFileSync(base, randomBytes(MIB + 512), { flag: "a" });
    copyFileSync(base, path);
    writeFileSync(base, "written since", { flag: "r+" });
    const record = await alpha.takeOver(overlay("top.qcow2"));
    const vbds = [{ domain: record.id, name: "root", path, sizeBytes: MIB, exportToken: "root" }];
    await beta.metadata.journal.commit({ domain: { ...record, config: "{}", owner, state: "away" }, vbds });
    const outcome = await alpha.send(record, "beta");
    expect(sha256Of(join(beta.paths.vbds, namesOf(record)[0]!))).toBe(sha256Of(base));
    return (outcome as { sentBytes: number }).sentBytes;
  }

  it("travels as its difference from the other host's copy of the disk", async () => {
    expect(await sentBytesIf("alpha")).toBeLessThan(MIB / 8);
  });

  it("is not compared for a host that does not own the VM", async () => {
    expect(await sentBytesIf("gamma")).toBeGreaterThan(3 * MIB);
  });

  it.for([
    ["stays", "written to", (path) => writeFileSync(path, "committed")],
    ["is deleted", "only touched", (path) => utimesSync(path, 1, 1)],
  ] satisfies [string, string, (path: string) => void][])(
    "%s in a purge if another host that shares the folder has %s it",
    async ([outcome, , change]) => {
      const record = await alpha.takeOver(overlay("top.qcow2"));
      await alpha.send(record, "beta");
      const path = join(folderOnBeta(record), namesOf(record)[0]!);
      change(path);
      await beta.purge(record);
      expect(existsSync(path)).toBe(outcome === "stays");
    },
  );

  it("is neither overwritten nor deleted once a commit has made its layer the disk", async () => {
    const record = await alpha.takeOver(overlay("top.qcow2"));
    await alpha.send(record, "beta");
    const path = join(folderOnBeta(record), namesOf(record)[0]!);
    rmSync(path);
    writeFileSync(path, "committed");
    await beta.metadata.journal.commit({
      vbds: [{ domain: record.id, name: "root", path, sizeBytes: MIB, exportToken: "root" }],
    });
    expect(await alpha.send(record, "beta")).toMatchObject({ code: "FILE_UNUSABLE" });
    await beta.layers.keepOnly(record.id, []);
    expect(statSync(path).size).toBe("committed".length);
  });
});
