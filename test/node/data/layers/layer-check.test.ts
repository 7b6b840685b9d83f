/** Tests that silent damage of a layer is found by a check and by each use, and is mended with a new file. */

import { randomBytes, randomUUID } from "node:crypto";
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  renameSync,
  rmSync,
  truncateSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { FileReader } from "../../../../node/archive/export/file-reader.ts";
import { FileWriter } from "../../../../node/archive/export/file-writer.ts";
import { Reading } from "../../../../node/data/backup/reading.ts";
import { openLayers } from "../../../../node/data/backup/served-layers.ts";
import { LayerPart, layerPieces } from "../../../../node/data/export/file-layers.ts";
import { storeLayer } from "../../../../node/data/layers/stored-layers.ts";
import { ReceptionRoom } from "../../../../node/data/transfer/reception-room.ts";
import { blockDigests, type Piece } from "../../../../node/formats/export/format.ts";
import { layerName, layersOf } from "../../../../protocol/layers.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";
import { flipBit } from "../../../rot.ts";
import { MemoryHub } from "../../transport/memory-network.ts";
import { LayerHost, layersAt, qemuImg, sha256Of } from "./layer-host.ts";

const MIB = 1 << 20;
const DAMAGED = { code: "LAYER_DAMAGED" };
let folder: string;
let base: string;
let sound: string;
let web: DomainRecord;
let alpha: LayerHost;
let beta: LayerHost;
let gamma: LayerHost;

function newVm(name: string): Promise<DomainRecord> {
  mkdirSync(join(folder, name));
  qemuImg("create", "-q", "-f", "qcow2", "-b", base, "-F", "raw", join(folder, name, "top.qcow2"));
  return alpha.takeOver(join(folder, name, "top.qcow2"));
}

const layerIn = (path: string): string => join(path, layerName(layersOf(web)[0]!));

/** Returns the layer's path on that host. */
async function replicate(host: LayerHost, name: string): Promise<string> {
  await alpha.send(web, name);
  await host.metadata.journal.commit({ domain: web });
  return layerIn(host.paths.domainFolder(web.id));
}

async function exportTo(pieces: Piece[], kept = new Map<number, LayerPart>()): Promise<void> {
  for await (const { piece } of layerPieces(alpha.layers, web, kept)) if (piece) pieces.push(piece);
}

async function checkExport(pieces: readonly Piece[]): Promise<void> {
  const [path, passphrase] = [join(folder, randomUUID()), async () => ""];
  const { id, name, hypervisor, memoryBytes, config, vbds } = web;
  const domain = { id, name, hypervisor, memoryBytes, config, vbds: [...vbds] };
  const contents = { cluster: "c1", source: "a1", sourceName: "alpha", generation: 1, domain };
  const writer = await FileWriter.open(path, { isEncrypted: false, passphrase });
  await writer.begin(contents);
  await writer.kept();
  for (const piece of pieces) await writer.append(piece, 0);
  await writer.finish(contents, { number: 1, atMs: 1, isFrozen: false, dataBytes: 1 });
  await writer.close();
  const reader = await FileReader.open(path, { isSalvage: false, passphrase });
  await reader.check().finally(() => reader.close());
}

describe.skipIf(!isInstalled("qemu-img"))("a damaged base image", () => {
  beforeEach(async () => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-layers-"));
    base = join(folder, "base.img");
    writeFileSync(base, Buffer.concat([randomBytes(MIB), Buffer.alloc(MIB), randomBytes(5000)]));
    truncateSync(base, 4 * MIB + 512);
    sound = sha256Of(base);
    const hub = new MemoryHub();
    alpha = new LayerHost("alpha", folder, hub);
    beta = new LayerHost("beta", folder, hub);
    gamma = new LayerHost("gamma", folder, hub);
    for (const host of [alpha, beta, gamma]) await host.serve().then(() => host.network.start());
    web = await newVm("web");
  });
  afterEach(() => rmSync(folder, { recursive: true }));

  it("is not mended if a program has written to it, and a VM of this host lies on it", async () => {
    await replicate(beta, "beta");
    const layer = layerIn(join(folder, "web"));
    // Give the layer a file of its own, and leave a sound copy on this host.
    rmSync(layer);
    writeFileSync(layer, "committed");
    expect(await alpha.check(web, "beta")).toMatchObject([
      { state: "damaged", reason: expect.stringContaining("stays as it is") },
    ]);
    await expect(alpha.layers.checked(web)).rejects.toMatchObject({ code: "LAYER_CHANGED" });
    expect(readFileSync(layer, "utf8")).toBe("committed");
    rmSync(layer);
    expect(await alpha.check(web, "beta")).toMatchObject([{ state: "mended" }]);
  });

  it("is replaced on a replica's host only by a whole layer, and a written file is kept", async () => {
    const path = await replicate(beta, "beta");
    rmSync(path);
    writeFileSync(path, "committed");
    const placed = { layer: layersOf(web)[0]!, path };
    const cut = beta.layers.store.write(placed, () => Promise.reject(new Error("the link was cut")));
    await expect(cut).rejects.toThrow("cut");
    expect(readFileSync(path, "utf8")).toBe("committed");
    expect(await beta.check(web, "alpha")).toMatchObject([{ state: "mended" }]);
    const kept = layersAt(dirname(path)).find((name) => name.includes(".written-"))!;
    expect([sha256Of(path), readFileSync(join(dirname(path), kept), "utf8")]).toEqual([sound, "committed"]);
  });

  it("is mended for all VMs from a host with a sound one, and the user's file is not written", async () => {
    await newVm("db");
    flipBit(await replicate(beta, "beta"), 9);
    await replicate(gamma, "gamma");
    expect(await alpha.check(web)).toMatchObject([{ state: "sound" }]);
    flipBit(base, 7);
    const damaged = sha256Of(base);
    expect(await alpha.check(web, "nowhere", "beta", "gamma")).toMatchObject([
      { state: "mended", reason: expect.stringContaining(`your file ${base} is damaged`) },
    ]);
    for (const name of ["web", "db"]) expect(sha256Of(layerIn(join(folder, name)))).toBe(sound);
    expect(sha256Of(base)).toBe(damaged);
    expect(await beta.check(web, "alpha")).toMatchObject([{ state: "mended" }]);
    expect(await alpha.layers.checked(web)).toBe(web.config);
  });

  it("stays in its place if no host has a sound one, and counts as sound once it is", async () => {
    // This host has the layer, but no record of the VM, so it does not hand the layer out.
    await alpha.send(web, "beta");
    flipBit(base, 7);
    await expect(alpha.layers.verify(web)).rejects.toMatchObject(DAMAGED);
    expect(await alpha.check(web, "beta")).toMatchObject([{ state: "damaged" }]);
    await expect(alpha.layers.checked(web)).rejects.toMatchObject(DAMAGED);
    expect(await alpha.layers.checked(web, { isToSave: true })).toBe(web.config);
    flipBit(base, 7);
    expect(await alpha.check(web)).toMatchObject([{ state: "sound" }]);
    expect(await alpha.layers.checked(web)).toBe(web.config);
  });

  it("is not mended below the mount point of a disk that is missing too", async () => {
    renameSync(join(folder, "web"), join(folder, "unmounted"));
    await expect(alpha.check(web)).rejects.toThrow("top.qcow2 is missing; mount");
    expect(existsSync(join(folder, "web"))).toBe(false);
  });

  it("is blamed on its own host when it is sent", async () => {
    flipBit(base, 7);
    await expect(alpha.send(web, "beta")).rejects.toMatchObject(DAMAGED);
  });

  it("fails only a backup that reads it, and warns the later ones", async () => {
    flipBit(base, 7);
    for (const warning of [undefined, expect.stringContaining("sojourn check web")]) {
      const open = await openLayers(alpha.layers, web, new Reading());
      expect(open.warning).toEqual(warning);
      await expect(open.stores[0]!.store.read(MIB, Buffer.alloc(512))).rejects.toThrow("is damaged");
      await open.stores[0]!.store.close();
    }
  });

  it("is not used by a restore or an import, which bring their own", async () => {
    const contents = readFileSync(base);
    flipBit(base, 7);
    const [placed] = await alpha.layers.neededBy(web);
    const room = new ReceptionRoom({ hostName: "alpha", paths: alpha.paths, limits: alpha.limits });
    await storeLayer({ domains: alpha, room }, placed!, async function* () {
      yield contents;
    });
    expect(sha256Of(placed!.path)).toBe(sound);
  });

  it("fails an export, the export's continuation, and the check of a file that has it", async () => {
    const [good, bad]: [Piece[], Piece[]] = [[], []];
    await exportTo(good);
    await checkExport(good);
    flipBit(base, 7);
    await expect(exportTo(bad)).rejects.toMatchObject(DAMAGED);
    await expect(checkExport(bad)).rejects.toThrow("a base image of root was damaged on alpha");
    flipBit(base, 7);
    await alpha.check(web);
    const continued = async ({ runs, data }: Piece): Promise<number> => {
      const [part, rest] = [new LayerPart(), [] as Piece[]];
      part.add({ runs, digests: blockDigests(data) });
      await exportTo(rest, new Map([[1, part]]));
      return rest.length;
    };
    expect(await continued(good[0]!)).toBe(good.length - 1);
    await expect(continued(bad[0]!)).rejects.toThrow("was damaged when it was exported");
  });
});
