import { afterEach, beforeEach, describe, expect, test } from "vitest";
import type { HopReport } from "../../../../node/contract/api.ts";
import type { MigrationPlace } from "../../../../node/data/migration/migration-place.ts";
import { type BegunMigration, MigrationQueue } from "../../../../node/data/migration/migration-queue.ts";
import { NodeError } from "../../../../node/errors/errors.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { domainRecord } from "../../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";

type Begun = BegunMigration & { place: MigrationPlace };

let metadata: MemoryMetadata;
/** The running migrations. The first one in this list began first. */
let begun: Begun[];
let queue: MigrationQueue;

beforeEach(() => {
  metadata = new MemoryMetadata();
  begun = [];
  queue = queueOf(metadata);
});
afterEach(async () => {
  queue.stop();
  await metadata.close();
});

function queueOf({ waiting }: MemoryMetadata): MigrationQueue {
  return new MigrationQueue({
    hostName: "alpha",
    waiting,
    log: NO_LOG,
    atOnceMax: 2,
    begun: () => begun,
    begin: async (place) => {
      begun.push({ place, destination: place.record.destination, isResting: false });
    },
  });
}

function enter(name: string, { to = "beta", first = false } = {}): Promise<MigrationPlace> {
  const record = domainRecord({ id: name, name });
  return queue.enter(record, { host: to, name: to }, { first, options: {} });
}

/** Ends the domain's migration. */
function end(name: string): void {
  const ended = begun.find(({ place }) => place.record.domain === name)!;
  begun = begun.filter((other) => other !== ended);
  ended.place.settle(() => ({ domain: name }) as HopReport);
  queue.look();
}

const atWork = (): string[] => begun.map(({ place }) => place.record.domain);
const stored = async (): Promise<string[]> => (await metadata.waiting.list()).map(({ domain }) => domain);

describe("if a host has many migrations", () => {
  test("migrations begin a few at a time and in their order, but one that was put first begins before them", async () => {
    for (const name of ["a", "b", "c", "d", "e"]) await enter(name);
    expect(atWork()).toEqual(["a", "b"]);
    expect(queue.domains).toEqual(["c", "d", "e"]);
    expect(queue.summary("e")).toMatchObject({ phase: "waiting", place: 3, toName: "beta" });
    await enter("e", { first: true });
    expect(queue.domains).toEqual(["e", "c", "d"]);
    expect(await stored()).toEqual(["e", "c", "d"]);
    end("a");
    await expect.poll(atWork).toEqual(["b", "e"]);
    await expect.poll(stored).toEqual(["c", "d"]);
  });

  test("a domain has one migration at a time, and a second request waits for the same one", async () => {
    for (const name of ["a", "b", "c"]) await enter(name);
    expect(await enter("c")).toBe(queue.placeOf("c")?.place);
    await expect(enter("c", { to: "gamma" })).rejects.toMatchObject({ code: "MIGRATION_BUSY" });
  });

  test("a migration that waits for its destination lets one to another destination begin", async () => {
    for (const name of ["a", "b", "c"]) await enter(name);
    await enter("d", { to: "gamma" });
    begun[0]!.isResting = true;
    queue.look();
    await expect.poll(atWork).toEqual(["a", "b", "d"]);
    expect(queue.domains).toEqual(["c"]);
  });

  test("a waiting migration that is cancelled ends with the reason for its caller", async () => {
    for (const name of ["a", "b", "c"]) await enter(name);
    const { result, record } = queue.placeOf("c")!.place;
    const word = new NodeError("MIGRATION_CANCELLED", { domain: "c", host: "alpha", reason: "enough" });
    expect(await queue.takeOff("c", () => word)).toBe(record.migration);
    await expect(result).rejects.toBe(word);
    expect({ left: queue.domains, stored: await stored() }).toEqual({ left: [], stored: [] });
  });

  test("a waiting migration survives a restart, and begins when this host surely has the domain", async () => {
    for (const name of ["a", "b", "c", "d"]) await enter(name);
    const { result } = queue.placeOf("c")!.place;
    queue.stop();
    await expect(result).rejects.toMatchObject({ code: "MIGRATION_WAITS" });
    begun = [];
    queue = queueOf(metadata);
    const certain = Promise.withResolvers<void>();
    for (const record of await metadata.waiting.list()) {
      const released = record.domain === "c" ? certain.promise : Promise.resolve();
      queue.restore(record, { domain: record.domain, to: "beta" }, released);
    }
    await expect.poll(atWork).toEqual(["d"]);
    certain.resolve();
    await expect.poll(atWork).toEqual(["d", "c"]);
  });

  test("a waiting migration keeps its bandwidth limit, even as an earlier version has stored it", async () => {
    for (const name of ["a", "b", "c"]) await enter(name);
    const { place } = queue.placeOf("c")!;
    queue.stop();
    await expect(place.result).rejects.toMatchObject({ code: "MIGRATION_WAITS" });
    queue = queueOf(metadata);
    const options = { iterationsMax: 2, bandwidthMaxBytesPerSecond: 5_000 };
    queue.restore({ ...place.record, options }, { domain: "c", to: "beta" }, new Promise(() => undefined));
    expect(queue.placeOf("c")!.place.record).toMatchObject({
      options: { iterationsMax: 2 },
      bandwidth: [{ bytesPerSecond: 5_000 }],
    });
  });
});
