/**
 * Tests what the source's copy of the memory uses of the destination's abilities: kept memory unless the way there is fast,
 * and sparse sums always.
 */

import { expect, it } from "vitest";
import type { DestinationLink } from "../../../../../../node/data/migration/source/destination-link.ts";
import { MemoryCopy } from "../../../../../../node/data/migration/source/memory/memory-copy.ts";
import type { SourceRun } from "../../../../../../node/data/migration/source/source-deps.ts";
import { codec } from "../../../../../../node/data/transfer/codec.ts";
import { Packer } from "../../../../../../node/data/transfer/packing/packer.ts";
import { RateLimiter } from "../../../../../../node/data/transfer/rate-limiter.ts";
import { SpareCores } from "../../../../../../node/system/spare-cores.ts";
import type { Channel } from "../../../../../../node/transport/network.ts";
import { MEMORY_PROTOCOL } from "../../../../../../protocol/limits.ts";
import { SPARSE } from "../../../../../../protocol/wire.ts";
import { MemoryHub } from "../../../../transport/memory-network.ts";

const FAST = 2e9;
const SLOW = 2e6;

it.each([
  { way: "a fast link", link: FAST, isAsked: false },
  { way: "a fast link, after the disk was slowed for a deadline", link: FAST, planned: SLOW, isAsked: false },
  { way: "a link of 500 Mbit/s", link: 62e6, isAsked: true },
  { way: "a slow link", link: SLOW, isAsked: true },
  { way: "a fast link that the operator has limited", link: FAST, limit: SLOW, isAsked: true },
])("asks for kept memory: $isAsked, over $way", ({ link: bytesPerSecond, planned, limit, isAsked }) => {
  const rules = limit === undefined ? [] : [{ bytesPerSecond: limit }];
  const limiter = new RateLimiter({ nowMs: () => 0, wallMs: () => 0 }, rules);
  if (planned !== undefined) limiter.plan(planned);
  const run = { limiter, machine: {}, options: {}, deps: {}, stopping: new AbortController().signal };
  const link = { pace: { bytesPerSecond }, has: (ability: string) => ability === "page-tags" };
  const memory = new MemoryCopy(run as unknown as SourceRun, link as unknown as DestinationLink);
  const sent: unknown[] = [];
  memory.askTags({ send: (message: unknown) => sent.push(message) } as never);
  expect(sent).toEqual(isAsked ? [{ type: "ask-tags", key: expect.any(Buffer) }] : []);
});

it.each([
  { way: "a slow link", link: SLOW, isInMaintenance: false, isKept: true },
  { way: "500 Mbit/s", link: 62e6, isInMaintenance: false, isKept: false },
  { way: "500 Mbit/s from a host in maintenance", link: 62e6, isInMaintenance: true, isKept: true },
  { way: "a fast link from a host in maintenance", link: FAST, isInMaintenance: true, isKept: false },
  {
    way: "a slow link to a host that takes no keys",
    link: SLOW,
    isInMaintenance: true,
    lacks: "memory-keys",
    isKept: false,
  },
])(
  "keeps the memory: $isKept, over $way",
  async ({ link: bytesPerSecond, isInMaintenance, lacks, isKept }) => {
    let wasKept = false;
    const run = {
      context: { domain: { id: "d1", memoryBytes: 10_000 } },
      limiter: new RateLimiter({ nowMs: () => 0, wallMs: () => 0 }, []),
      options: {},
      deps: {
        attachment: { expectFreeze: async () => undefined },
        faults: { point: async () => undefined },
        hypervisor: { migrateOut: () => Promise.reject(new Error("no stream")) },
        keptMemory: { expectsReturns: async () => isInMaintenance, begin: async () => void (wasKept = true) },
        takeMemoryLock: async () => undefined,
        rehearse: async () => undefined,
      },
      stopping: new AbortController().signal,
    };
    const link = { pace: { bytesPerSecond }, has: (ability: string) => ability !== lacks };
    const memory = new MemoryCopy(run as unknown as SourceRun, link as unknown as DestinationLink);
    await expect(memory.begin(1)).rejects.toThrow("no stream");
    expect(wasKept).toBe(isKept);
  },
);

it("memory has a sparse checksum", async () => {
  const hub = new MemoryHub();
  const [here, there] = [hub.join("a"), hub.join("b")];
  await Promise.all([here.start(), there.start()]);
  const accepted = Promise.withResolvers<Channel>();
  await there.handle(MEMORY_PROTOCOL, (channel) => accepted.resolve(channel));
  const source = {
    stream: (async function* () {
      yield Buffer.alloc(10_000, 1);
    })(),
    onPass: () => undefined,
    cancel: async () => undefined,
  };
  const clock = { nowMs: () => 0, wallMs: () => 0 };
  const limiter = new RateLimiter(clock, []);
  const run = {
    context: { migration: "m1", domain: { id: "d1", memoryBytes: 10_000 } },
    limiter,
    machine: { later: (work: () => Promise<void>) => void work() },
    meter: { memorySent: () => undefined },
    options: { address: async () => there.addresses()[0]!, freezeTimeoutMs: 10_000 },
    packer: new Packer({ clock, cores: new SpareCores(clock, async () => undefined), limiter, codec }),
    deps: {
      attachment: { expectFreeze: async () => undefined },
      clock,
      faults: { point: async () => undefined },
      hypervisor: { migrateOut: async () => source },
      keptMemory: { forget: async () => undefined },
      takeMemoryLock: async () => undefined,
      network: here,
      rehearse: async () => undefined,
    },
    stopping: new AbortController().signal,
  };
  const link = {
    pace: { bytesPerSecond: FAST },
    session: {},
    opened: () => undefined,
    has: () => false,
  };
  const memory = new MemoryCopy(run as unknown as SourceRun, link as unknown as DestinationLink);
  await memory.begin(1);
  const frames = (await accepted.promise).frames()[Symbol.asyncIterator]();
  const flagsOfNext = async (): Promise<number> => Buffer.from((await frames.next()).value).readUInt16BE(2);
  expect([await flagsOfNext(), await flagsOfNext()]).toEqual([0, SPARSE]);
  await memory.cancel();
  await memory.disconnect();
});
