import { existsSync } from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import type { Reserve } from "../../../storage/files/space-reserve.ts";
import type { Durability, KeyValueStore, WriteOperation } from "../../../storage/metadata/key-value-store.ts";
import { LevelStore } from "../../../storage/metadata/level-store.ts";
import { StoredMetadata } from "../../../storage/metadata/metadata.ts";
import { metadataContract } from "../../contract/metadata.contract.ts";
import { liftFileSizeLimit, limitFileSize, logSize } from "../file-size-limit.ts";

const SYNC = { sync: true };
const FULL = { code: "METADATA_FULL" };

/**
 * Use a folder in memory if possible, because the database is often reopened here, and each time syncs several files.
 */
const FOLDERS = existsSync("/dev/shm") ? "/dev/shm" : tmpdir();

let folder: string;
beforeEach(async () => {
  folder = await mkdtemp(join(FOLDERS, "sojourn-level-"));
});
afterEach(async () => {
  liftFileSizeLimit();
  await rm(folder, { recursive: true, force: true });
});

/**
 * Returns a stand-in for the space that the store keeps in reserve. With `helps: true`, `free` makes space on the
 * full disk; otherwise it has no effect.
 */
function reserve({ helps }: { helps: boolean }): Reserve {
  return {
    free: async () => (helps ? liftFileSizeLimit() : undefined),
    renew: async () => undefined,
    close: async () => undefined,
  };
}

function put(key: string, sizeBytes = 40): WriteOperation {
  return { type: "put", key, value: new Uint8Array(sizeBytes).fill(key.length) };
}

async function keysAfterRestart(store: LevelStore): Promise<string[]> {
  liftFileSizeLimit();
  await store.close();
  const again = await LevelStore.open(folder);
  const keys = await again.keys({ prefix: "" });
  await again.close();
  return keys;
}

/** A store whose disk becomes full within every write, each time after another number of octets. */
class FillingStore implements KeyValueStore {
  readonly #store: LevelStore;
  readonly #folder: string;
  #takenBytes = 0;
  readonly get: KeyValueStore["get"];
  readonly getMany: KeyValueStore["getMany"];
  readonly keys: KeyValueStore["keys"];
  readonly entries: KeyValueStore["entries"];
  readonly exclusive: KeyValueStore["exclusive"];
  readonly close: KeyValueStore["close"];

  constructor(store: LevelStore, folder: string) {
    this.#store = store;
    this.#folder = folder;
    this.get = (key) => store.get(key);
    this.getMany = (keys) => store.getMany(keys);
    this.keys = (scan) => store.keys(scan);
    this.entries = (scan) => store.entries(scan);
    this.exclusive = (work) => store.exclusive(work);
    this.close = () => store.close();
  }

  get writes(): number {
    return this.#store.writes;
  }

  get written(): KeyValueStore["written"] {
    return this.#store.written;
  }

  write(operations: readonly WriteOperation[], durability: Durability): Promise<void> {
    this.#takenBytes = (this.#takenBytes + 13) % 97;
    limitFileSize(logSize(this.#folder) + this.#takenBytes);
    return this.#store.write(operations, durability);
  }
}

metadataContract("LevelDB on a disk that is full at every write and then has space again", async () => {
  return new StoredMetadata(
    new FillingStore(await LevelStore.open(folder, reserve({ helps: true })), folder),
  );
});

describe("metadata store on a full disk", () => {
  test("if the disk fills up after any number of octets of a write, no acknowledged write is lost", async () => {
    const store = await LevelStore.open(folder, reserve({ helps: false }));
    const expected: string[] = [];
    for (let bytes = 0; bytes <= 90; bytes += 3) {
      const [before, torn] = [`${bytes}-before`, `${bytes}-torn`];
      await store.write([put(before)], SYNC);
      limitFileSize(logSize(folder) + bytes);
      const isWritten = await store.write([put(torn)], SYNC).then(
        () => true,
        (error: unknown) => {
          expect(error).toMatchObject(FULL);
          return false;
        },
      );
      expect((await store.get(torn)) !== undefined).toBe(isWritten);
      liftFileSizeLimit();
      expected.push(before, ...(isWritten ? [torn] : []));
    }
    expect(expected.length).toBeLessThan(60);
    expect(await keysAfterRestart(store)).toEqual(expected.sort());
  });

  test("while the disk is full, the database refuses writes and can still be read", async () => {
    const store = await LevelStore.open(folder, reserve({ helps: false }));
    await store.write([put("kept")], SYNC);
    limitFileSize(logSize(folder) + 5);
    for (const key of ["a", "b"]) {
      await expect(store.write([put(key)], SYNC)).rejects.toMatchObject(FULL);
      expect(await store.keys({ prefix: "" })).toEqual(["kept"]);
    }
    liftFileSizeLimit();
    await store.write([put("c")], SYNC);
    expect(await keysAfterRestart(store)).toEqual(["c", "kept"]);
  });

  test("a write that is too large for the disk is refused, and small ones sent with it are stored", async () => {
    const store = await LevelStore.open(folder, reserve({ helps: false }));
    await store.write([put("first")], SYNC);
    limitFileSize(200 << 10);
    const results = await Promise.allSettled(
      [put("a"), put("large", 300 << 10), put("b")].map((operation) => store.write([operation], SYNC)),
    );
    expect(results.map(({ status }) => status)).toEqual(["fulfilled", "rejected", "fulfilled"]);
    expect(await keysAfterRestart(store)).toEqual(["a", "b", "first"]);
  });

  test("a database on a full disk can be opened if it has reserved space to free", async () => {
    const before = await LevelStore.open(folder);
    await before.write([put("kept", 50_000)], SYNC);
    await before.close();
    limitFileSize(100);
    await expect(LevelStore.open(folder, reserve({ helps: false }))).rejects.toMatchObject(FULL);
    const store = await LevelStore.open(folder, reserve({ helps: true }));
    expect(await keysAfterRestart(store)).toEqual(["kept"]);
  });

  test("reads wait while the database is reopened after a full disk, and then succeed", async () => {
    const store = await LevelStore.open(folder, reserve({ helps: true }));
    await store.write([put("kept")], SYNC);
    limitFileSize(logSize(folder) + 5);
    const writing = store.write([put("next")], SYNC);
    const reads: Promise<unknown>[] = [];
    let isOver = false;
    void writing.finally(() => {
      isOver = true;
    });
    while (!isOver) {
      reads.push(store.get("kept"), store.keys({ prefix: "k" }));
      await new Promise(setImmediate);
    }
    await writing;
    for (const value of await Promise.all(reads)) expect(value).toBeDefined();
    expect(await keysAfterRestart(store)).toEqual(["kept", "next"]);
  });
});

test("the partial record of a failed write is cut off before the write is refused", async () => {
  const store = await LevelStore.open(folder, reserve({ helps: false }));
  await store.write([put("kept")], SYNC);
  const sizeBefore = logSize(folder);
  limitFileSize(sizeBefore + 20);
  await expect(store.write([put("torn")], SYNC)).rejects.toMatchObject(FULL);
  expect(logSize(folder)).toBe(sizeBefore);
  liftFileSizeLimit();
  await store.close();
});
