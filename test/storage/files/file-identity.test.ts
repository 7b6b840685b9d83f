import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import {
  closeSync,
  constants,
  copyFileSync,
  mkdtempSync,
  openSync,
  renameSync,
  rmSync,
  statSync,
  truncateSync,
  utimesSync,
  writeFileSync,
  writeSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { afterAll, beforeAll, beforeEach, describe, expect, it } from "vitest";
import {
  afterBoot,
  compareIdentity,
  type FileIdentity,
  findOpenElsewhere,
  fingerprint,
  isClaimed,
  isUncounted,
  lastChangeOf,
} from "../../../storage/files/file-identity.ts";
import { pattern } from "../../contract/block-store.contract.ts";

const directory = mkdtempSync(join(tmpdir(), "sojourn-identity-"));
afterAll(() => rmSync(directory, { recursive: true }));
let count = 0;

function newFile(sizeBytes = 100_000): string {
  const path = join(directory, `vbd-${count++}`);
  writeFileSync(path, pattern(sizeBytes, count));
  return path;
}

/** Returns how the file's fingerprint differs after `change`; undefined if it does not. */
async function changeBy(path: string, change: () => unknown): Promise<string | undefined> {
  const before = await fingerprint(path, { seed: "s" });
  change();
  return compareIdentity(before, await fingerprint(path, { seed: "s" }));
}

describe("file identity: whether a file was changed since its last use", () => {
  it("an untouched file has the same identity, also after the identity was stored as JSON", async () => {
    const path = newFile();
    const before = await fingerprint(path, { seed: "s" });
    const kept = JSON.parse(JSON.stringify(before)) as FileIdentity;
    expect(before.spotHashes).toHaveLength(66);
    expect(compareIdentity(kept, await fingerprint(path, { seed: "s" }))).toBeUndefined();
  });

  it("comparing two file identities names what happened: a resize, a write, a replacement or a change of attributes", async () => {
    const path = newFile();
    expect(await changeBy(path, () => truncateSync(path, 99_999))).toBe(
      "its size was 100000 bytes and is 99999",
    );
    const write = () => {
      const fd = openSync(path, "r+");
      writeSync(fd, "x", 50_000);
      closeSync(fd);
    };
    expect(await changeBy(path, write)).toMatch(/modification time/);
    const replace = () => {
      copyFileSync(path, `${path}.new`);
      renameSync(`${path}.new`, path);
    };
    expect(await changeBy(path, replace)).toBe("it is another file of that name");
    const setBack = () => {
      const { atime, mtime } = statSync(path);
      utimesSync(path, atime, new Date(Math.floor(mtime.getTime() / 1000) * 1000));
    };
    utimesSync(path, new Date(0), new Date(1_000_000));
    expect(await changeBy(path, setBack)).toMatch(/change time/);
  });

  it("a file keeps its identity if its file system gets another device number at a reboot, and only then", async () => {
    const now = await fingerprint(newFile(), { seed: "s" });
    const { bootId: _, ...ofOlderRelease } = now;
    const elsewhere = { ...now, device: "77" };
    expect(compareIdentity({ ...now, bootId: "an earlier boot" }, elsewhere)).toBeUndefined();
    expect(compareIdentity(ofOlderRelease, elsewhere)).toBeUndefined();
    expect(compareIdentity(now, elsewhere)).toBe("it is another file of that name");
    expect(compareIdentity(ofOlderRelease, { ...elsewhere, ctimeNs: "1" })).toMatch(/change time/);
  });

  it("a file's changed contents are detected even if its times are the same", async () => {
    const path = newFile();
    const before = await fingerprint(path, { seed: "s" });
    writeFileSync(path, pattern(100_000, 200));
    const after = await fingerprint(path, { seed: "s" });
    const sameTimes = { ...after, mtimeNs: before.mtimeNs, ctimeNs: before.ctimeNs };
    expect(compareIdentity(before, sameTimes)).toMatch(/66 of 66 sampled blocks/);
  });

  it("another seed samples other blocks of a file, and identities with different seeds are not compared", async () => {
    const path = newFile(4096 * 5000);
    const one = await fingerprint(path, { seed: "1" });
    const two = await fingerprint(path, { seed: "2" });
    expect(compareIdentity(one, two)).toMatch(/seeds/);
    expect((await fingerprint(path, { seed: "1" })).spotHashes).toEqual(one.spotHashes);
    await expect(fingerprint(join(directory, "none"), { seed: "s" })).rejects.toThrow("STORAGE_NOT_FOUND");
    expect((await fingerprint(newFile(0), { seed: "s" })).spotHashes).toEqual([]);
  });
});

describe("identity of a device", () => {
  const path = newFile(4096 * 5000);
  let device = "";
  beforeAll(() => {
    try {
      device = execFileSync("losetup", ["--find", "--show", path], { stdio: "pipe" }).toString().trim();
    } catch {
      // There are no loop devices here, so the tests that need one are skipped.
    }
  });
  beforeEach(({ skip }) => skip(device === "", "no loop devices"));
  afterAll(() => device !== "" && execFileSync("losetup", ["--detach", device]));

  it("a device keeps its identity until it is written to, even in a block that is not sampled", async () => {
    expect(await changeBy(device, () => undefined)).toBeUndefined();
    const fd = openSync(device, "r+");
    // Close the device only after the comparison. Until then, the written data may still be in the page cache, but
    // the change must be noticed all the same.
    const change = await changeBy(device, () => writeSync(fd, pattern(4096, 9), 0, 4096, 4096 * 77));
    closeSync(fd);
    expect(change).toBe("it was written since (8 sectors)");
  });

  it("a device counts as changed if the kernel does not count its writes", async () => {
    const setting = `/sys/block/${basename(device)}/queue/iostats`;
    const last = await lastChangeOf(device);
    expect(await lastChangeOf(device)).toBe(last);
    expect(isUncounted(await fingerprint(device, { seed: "s" }))).toBe(false);
    writeFileSync(setting, "0");
    try {
      expect(isUncounted(await fingerprint(device, { seed: "s" }))).toBe(true);
      expect(await changeBy(device, () => undefined)).toMatch(/does not count/);
      expect(await lastChangeOf(device)).not.toBe(await lastChangeOf(device));
    } finally {
      writeFileSync(setting, "1");
    }
  });

  it("a device counts as changed after a reboot, because the kernel's counter starts again", async () => {
    const before = await fingerprint(device, { seed: "s" });
    const after = { ...before, taken: { bootId: "the next", sectors: 0 } };
    expect(compareIdentity(before, after)).toMatch(/booted since/);
  });

  it("a device's identity is carried into the next boot only while it is unwritten and looks the same", async () => {
    const before = await fingerprint(device, { seed: "s" });
    const now = { ...before, device: "7", taken: { bootId: "the next", sectors: 0 } };
    expect(compareIdentity(afterBoot(before, now)!, now)).toBeUndefined();
    const changes = [
      { taken: { ...now.taken, sectors: 8 } },
      { taken: { ...now.taken, sectors: -1 } },
      { spotHashes: now.spotHashes.with(3, "other") },
    ];
    for (const change of changes) expect(afterBoot(before, { ...now, ...change })).toBeUndefined();
  });
});

describe("isClaimed", () => {
  it("isClaimed tells a device that is in exclusive use, such as a mounted one, from one that is only open", async ({
    skip,
  }) => {
    const path = newFile(8192);
    expect(isClaimed(path)).toBe(false);
    let device: string;
    try {
      device = execFileSync("losetup", ["--find", "--show", path], { stdio: "pipe" }).toString().trim();
    } catch {
      return skip("no loop devices");
    }
    const fds = [openSync(device, "r+")];
    expect(isClaimed(device)).toBe(false);
    fds.push(openSync(device, constants.O_RDONLY | constants.O_EXCL));
    expect(isClaimed(device)).toBe(true);
    for (const fd of fds) closeSync(fd);
    execFileSync("losetup", ["--detach", device]);
  });
});

describe("findOpenElsewhere", () => {
  it("findOpenElsewhere names a process that has the file open for writing, but not one that only reads it", async () => {
    const path = newFile();
    for (const [flags, found] of [
      ["r", 0],
      ["r+", 1],
    ] as const) {
      const script = `require("fs").openSync(process.argv[1], ${JSON.stringify(flags)}); console.log("open"); process.stdin.resume()`;
      const child = spawn(process.execPath, ["-e", script, path], { stdio: ["pipe", "pipe", "inherit"] });
      await once(child.stdout, "data");
      const openers = await findOpenElsewhere(path);
      child.kill("SIGKILL");
      await once(child, "exit");
      expect(openers).toHaveLength(found);
      if (found > 0) expect(openers[0]).toMatchObject({ pid: child.pid, command: expect.any(String) });
    }
    expect(await findOpenElsewhere(path)).toEqual([]);
  });

  it("findOpenElsewhere ignores this process, and fails if the file does not exist", async () => {
    const path = newFile();
    const fd = openSync(path, "r+");
    expect(await findOpenElsewhere(path)).toEqual([]);
    closeSync(fd);
    await expect(findOpenElsewhere(join(directory, "none"))).rejects.toMatchObject({
      code: "STORAGE_NOT_FOUND",
    });
  });

  it("findOpenElsewhere names a loop device that uses the file (skipped where none can be made)", async ({
    skip,
  }) => {
    const path = newFile(8192);
    let device: string;
    try {
      device = execFileSync("losetup", ["--find", "--show", path], { stdio: "pipe" }).toString().trim();
    } catch {
      return skip("no loop devices");
    }
    try {
      expect(await findOpenElsewhere(path)).toContainEqual({ pid: 0, command: device });
      expect(await fingerprint(device, { seed: "s" })).toMatchObject({ sizeBytes: 8192, ctimeNs: undefined });
    } finally {
      execFileSync("losetup", ["--detach", device]);
    }
  });
});
