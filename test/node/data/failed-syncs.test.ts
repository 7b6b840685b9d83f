/** Tests that data whose sync has failed is written again, although the page cache has it and the next sync succeeds. */

import { execFileSync, spawnSync } from "node:child_process";
import { hash, randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, onTestFinished, test } from "vitest";
import { FileReader } from "../../../node/archive/export/file-reader.ts";
import { FileWriter } from "../../../node/archive/export/file-writer.ts";
import { identified } from "../../../node/data/domains/disks/vbd-identity.ts";
import type { Contents } from "../../../node/formats/export/format.ts";
import type { Layer } from "../../../protocol/layers.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { LayerWriter } from "../../../storage/blocks/layer-file.ts";
import { dropPageCache } from "../../../storage/files/page-cache.ts";
import { lackFor } from "../../small-disk.ts";
import { ThinDisk } from "../../thin-disk.ts";
import { ID, TwoHosts } from "./replication/two-hosts.ts";

async function storedHash(path: string): Promise<string> {
  await dropPageCache(path);
  return hash("sha256", readFileSync(path));
}

describe.skipIf(lackFor("ext4"))("after a thin pool was full", () => {
  let disk: ThinDisk;
  beforeEach(() => {
    disk = new ThinDisk();
  });
  afterEach(() => disk.remove());

  /** Lets `fail` end a point while the pool below the replica is full. Expects the next point to be on the disk. */
  async function expectRepaired(fail: (hosts: TwoHosts, replica: string) => Promise<void>): Promise<void> {
    const hosts = new TwoHosts();
    await hosts.start();
    onTestFinished(() => hosts.stop());
    await hosts.send();
    await hosts.points.stop();
    const { domains, metadata } = hosts.beta;
    const root = (await metadata.vbds.get(ID, "root"))!;
    const path = join(disk.path, "root");
    execFileSync("mv", [root.path, path]);
    await domains.vbds.gate.accept([{ ...root, path }]);
    await metadata.journal.commit({ vbds: [await identified({ ...root, path })] });
    await hosts.send();
    await hosts.points.stop();

    disk.fillPool();
    for (const block of [1, 20, 40]) await hosts.write(0, block, 99);
    await fail(hosts, path);
    disk.extendPool();
    await hosts.send();
    expect(await storedHash(path)).toBe(hash("sha256", hosts.alpha.disks()[0]!));
  }

  test("a replica gets the blocks of a point whose sync has failed", () =>
    expectRepaired(async (hosts) => {
      await expect(hosts.send()).rejects.toThrow();
      await hosts.points.stop();
    }));

  test("a replica gets the blocks of a point whose link was lost before its sync", () =>
    expectRepaired(async (hosts) => {
      let arrived = 0;
      hosts.beta.steps.on = (step) => {
        if (step === "destination-point-arriving" && ++arrived === 3) hosts.cutLink();
        return undefined;
      };
      // At this rate, each block is answered before the next one is sent.
      await expect(hosts.send({ bytesPerSecond: 8 * BLOCK_SIZE_BYTES })).rejects.toThrow();
      await hosts.points.stop();
    }));

  test("a replica gets the blocks of a point whose daemon was killed before its sync", () =>
    expectRepaired(async (hosts, replica) => {
      let arrived = 0;
      hosts.beta.steps.on = (step) => {
        if (step !== "destination-point-arriving" || ++arrived < 3) return undefined;
        hosts.cutLink();
        return "kill";
      };
      await expect(hosts.send({ bytesPerSecond: 8 * BLOCK_SIZE_BYTES })).rejects.toThrow();
      // Linux reports the failure only to this program, and not to the next daemon.
      const { status } = spawnSync("sync", [replica]);
      await hosts.startBeta();
      expect(status).toBe(1);
    }));

  test("a base image is written again", async () => {
    const path = join(disk.path, "base");
    const bytes = randomBytes(16 * BLOCK_SIZE_BYTES);
    const layer: Layer = { sha256: hash("sha256", bytes), sizeBytes: bytes.length, format: "raw" };
    const write = async (): Promise<void> => {
      const writer = await LayerWriter.open(path, layer);
      try {
        await writer.write(bytes.subarray(writer.offset));
        await writer.finish(undefined);
      } finally {
        await writer.close();
      }
    };
    disk.fillPool();
    await expect(write()).rejects.toMatchObject({ syscall: "fsync" });
    disk.extendPool();
    await write();
    expect(await storedHash(path)).toBe(layer.sha256);
  });

  test("an export continues where its file ends on the disk", async () => {
    const path = join(disk.path, "web");
    const count = 16;
    const data = randomBytes(count * BLOCK_SIZE_BYTES);
    const vbds = [{ name: "root", sizeBytes: data.length }];
    const domain = { id: "d1", name: "web", hypervisor: "wasm", memoryBytes: 1, config: "{}", vbds };
    const contents: Contents = { cluster: "c1", source: "a1", sourceName: "alpha", generation: 2, domain };
    const passphrase = async (): Promise<string> => "";
    const write = async (afterBegin?: () => void): Promise<void> => {
      const writer = await FileWriter.open(path, { isEncrypted: false, passphrase });
      try {
        await writer.begin(contents);
        afterBegin?.();
        let hasData = false;
        while (await writer.kept()) hasData = true;
        if (!hasData) await writer.append({ vbd: 0, runs: [{ start: 0, count }], zeroes: [], data }, 0);
        await writer.finish(contents, { number: 1, atMs: 1, isFrozen: false, dataBytes: data.length });
      } finally {
        await writer.close();
      }
    };
    await expect(write(() => disk.fillPool())).rejects.toMatchObject({ code: "COURIER_FILE" });
    disk.extendPool();
    await write();
    await dropPageCache(path);
    const reader = await FileReader.open(path, { isSalvage: false, passphrase });
    onTestFinished(() => reader.close());
    await reader.next();
    expect(data.equals((await reader.data(0))!)).toBe(true);
  });
});
