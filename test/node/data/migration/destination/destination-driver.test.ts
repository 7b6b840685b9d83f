/** Tests a destination that is just flushing the disk when the domain is frozen. */

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Readable } from "node:stream";
import { afterEach, beforeEach, expect, it } from "vitest";
import type { Copies } from "../../../../../node/data/attachment/attachment.ts";
import { CopyAttachment, openUngated } from "../../../../../node/data/attachment/copy-attachment.ts";
import type { DestinationDeps } from "../../../../../node/data/migration/destination/destination-deps.ts";
import { DestinationDriver } from "../../../../../node/data/migration/destination/destination-driver.ts";
import { Session } from "../../../../../node/data/migration/session.ts";
import { codec } from "../../../../../node/data/transfer/codec.ts";
import { PackingStream } from "../../../../../node/data/transfer/packing/zstd-stream.ts";
import { FaultPoints } from "../../../../../node/errors/fault-points.ts";
import { NO_LOG } from "../../../../../node/system/log.ts";
import type { DestinationState } from "../../../../../protocol/destination.ts";
import type { Reception } from "../../../../../protocol/destination-state.ts";
import type { DestinationMessage, SourceMessage } from "../../../../../protocol/messages.ts";
import { FileBlockStore } from "../../../../../storage/blocks/file-block-store.ts";
import { until } from "../../../../../testnet/harness/waiting.ts";
import { BLOCK_COUNT, blocks, DestinationStory, DOMAIN } from "../../../../protocol/destination-story.ts";
import { MemoryHub } from "../../../transport/memory-network.ts";

const CHOICES = [{ rung: "allocated", reason: "none" }] as const;
const CONTEXT = { source: "A", session: "s1" };
const WHOLE = { start: 0, count: BLOCK_COUNT };
/** After how many copies of the whole disk the destination starts a flush by itself. */
const COPIES_TO_FLUSH = (4 << 20) / DOMAIN.vbds[0]!.sizeBytes;

let folder: string;
let deps: DestinationDeps;
let driver: DestinationDriver;
let session: Session<SourceMessage>;
let phases: string[];
/** What the disk does at the next flush. Tests replace this function. */
let flush: () => Promise<void>;
let isKept: PromiseWithResolvers<void>;
/** The searches that the destination has made on its disks. */
let looked: string[];
let spareMemoryBytes: number;
/** The messages that the destination has sent to its source. */
let told: DestinationMessage[];

beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sojourn-destination-"));
  const file = { path: join(folder, "root.raw"), sizeBytes: DOMAIN.vbds[0]!.sizeBytes };
  await FileBlockStore.create(file.path, file).close();
  const copies = withFlush(CopyAttachment.of([openUngated(file)]));
  flush = async () => undefined;
  phases = [];
  looked = [];
  told = [];
  spareMemoryBytes = 2 ** 31;
  isKept = Promise.withResolvers();
  const done = async (): Promise<void> => undefined;
  deps = {
    log: NO_LOG,
    faults: new FaultPoints({ enabled: false }),
    spareMemoryBytes: () => spareMemoryBytes,
    examine: () => Promise.reject(new Error("it is past that")),
    openCopies: async () => copies,
    closeCopies: done,
    knownDisks: async () => {
      looked.push("blocks");
      return { own: [], others: [] };
    },
    keptMemory: { file: async () => void looked.push("memory"), takeKeys: () => undefined, arrived: done },
    persist: async () => undefined,
    rehearse: async () => undefined,
    forget: done,
    prepareMemory: async () => ({ write: done, loaded: done, discard: done }),
    takeMemoryLock: done,
    discardMemory: done,
    hasGuestEnded: async () => false,
    whyGuestLost: () => undefined,
    keepMissing: async () => isKept.resolve(),
    stage: done,
    unstage: done,
    resume: () => Promise.reject(new Error("nobody handed it over")),
    changed: ({ phase }: DestinationState) => phases.push(phase),
  };
  const story = new DestinationStory().toOpen();
  driver = new DestinationDriver("m1", story.state, DOMAIN, CONTEXT, deps);
  await driver.start([{ type: "open-copies", choices: CHOICES }]);
  session = await openSession();
  driver.attach(session);
});

afterEach(async () => {
  flush = async () => undefined;
  await driver.release().catch(() => undefined);
  await rm(folder, { recursive: true });
});

it("the destination is prepared for the handover only after its last flush has succeeded", async () => {
  const disk = await frozenWhileItFlushes();
  expect(phases).not.toContain("prepared");
  disk.resolve();
  await untilPhase("prepared");
});

it("the destination aborts if its last flush fails, because the next one would not report the error", async () => {
  const disk = await frozenWhileItFlushes();
  disk.reject(new Error("EIO"));
  await untilPhase("aborted");
  expect(phases).not.toContain("prepared");
});

it("a session that begins while the promise is being written does not get the old session's `prepared`", async () => {
  const [isWriting, written] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
  deps.persist = () => {
    isWriting.resolve();
    return written.promise;
  };
  (await frozenWhileItFlushes()).resolve();
  await isWriting.promise;
  session = await openSession();
  driver.attach(session);
  await driver.received(session, { type: "abort", migration: "m1", reason: "the source gives up" });
  written.resolve();
  await until("the answer arrives", () => told.find(({ type }) => type === "aborted"));
  expect(told.map(({ type }) => type)).not.toContain("prepared");
});

it("a destination that has failed reads past the blocks in flight, to the source's `abort`", async () => {
  (await frozenWhileItFlushes()).reject(new Error("ENOSPC"));
  await untilPhase("aborted");
  const data = new Uint8Array(DOMAIN.vbds[0]!.sizeBytes);
  const run = { purpose: "precopy", vbd: 0, runs: [WHOLE], zeroes: [], data } as const;
  for (let ticket = 1; ticket <= 16 * COPIES_TO_FLUSH; ticket++)
    await driver.received(session, { type: "blocks", ticket, ...run });
  await driver.received(session, { type: "abort", migration: "m1", reason: "the destination has failed" });
  expect(await until("the answer arrives", () => told.find(({ type }) => type === "aborted"))).toBeDefined();
});

it("the destination looks for nothing on its disks when it is asked after the migration has ended", async () => {
  const head = { ticket: 1, purpose: "precopy", vbd: 0, runs: [{ start: 0, count: 1 }], zeroes: [] } as const;
  const ask = async (): Promise<void> => {
    await driver.received(session, { type: "ask-tags", key: new Uint8Array(16) });
    await driver.received(session, { type: "offer", ...head, digests: new Uint8Array(16) });
    await aTurn();
  };
  await ask();
  expect(looked.toSorted()).toEqual(["blocks", "memory"]);
  await driver.abandon("the source gives up");
  session = await openSession();
  driver.attach(session);
  await ask();
  expect(looked).toHaveLength(2);
});

it("a long window is not offered if the arriving domains need the memory", async () => {
  const offered = async (bytes: number): Promise<readonly string[]> => {
    [told, spareMemoryBytes] = [[], bytes];
    driver.attach(await openSession());
    const abilities = await until("abilities arrive", () => told.find(({ type }) => type === "abilities"));
    return abilities.type === "abilities" ? abilities.names : [];
  };
  expect(await offered(2 ** 31)).toContain("zstd-long");
  expect(await offered(2 ** 29)).not.toContain("zstd-long");
});

it("the source may use a long window from its first message on, until the migration has ended", async () => {
  const sendLong = async (): Promise<string> => {
    const lost = Promise.withResolvers<Error>();
    const next = await openSession(lost.resolve);
    driver.attach(next);
    const packing = new PackingStream();
    const frame = Buffer.concat(codec.encode({ type: "ask-tags", key: new Uint8Array(16) })[0]!);
    const packed = await packing.pack(frame, { level: 1, isLong: true });
    packing.close();
    await next.read(Readable.from([Buffer.concat(codec.encode(packed)[0]!)]));
    return (await lost.promise).message;
  };
  expect(await sendLong()).toBe("the other host closed the connection");
  const running = driver;
  driver = new DestinationDriver("m2", new DestinationStory().state, DOMAIN, CONTEXT, deps);
  expect(driver.state.phase).toBe("idle");
  expect(await sendLong()).toBe("the other host closed the connection");
  driver = running;
  await driver.abandon("the source gives up");
  expect(await sendLong()).toContain("packed-next.data");
});

/**
 * Brings the destination into the state in which it waits only for one flush: the one that it started after the last
 * copied blocks.
 */
async function frozenWhileItFlushes(): Promise<PromiseWithResolvers<void>> {
  const data = new Uint8Array(DOMAIN.vbds[0]!.sizeBytes);
  await driver.received(session, { type: "log", entries: [], replicas: [] });
  await driver.received(session, { type: "memory-begin", attempt: 1 });
  await untilReceiving(({ memory }) => memory?.isReady === true);
  const disk = Promise.withResolvers<void>();
  const hasBegun = Promise.withResolvers<void>();
  flush = () => {
    hasBegun.resolve();
    return disk.promise;
  };
  for (let ticket = 1; ticket <= COPIES_TO_FLUSH; ticket++) {
    const run = { ticket, purpose: "precopy", vbd: 0, runs: [WHOLE], zeroes: [], data } as const;
    await driver.received(session, { type: "blocks", ...run });
  }
  await hasBegun.promise;
  await untilReceiving(({ answersOpen }) => answersOpen === 0);
  await driver.received(session, { type: "prepare", attempt: 1, written: [blocks(5)], missing: [blocks(7)] });
  await driver.received(session, { type: "memory-ended", attempt: 1, memoryBytes: 0 });
  await isKept.promise;
  await aTurn();
  return disk;
}

async function untilPhase(phase: string): Promise<void> {
  await until(`it is ${phase}`, () => (driver.state.phase === phase ? true : undefined));
}

async function untilReceiving(isSo: (reception: Reception) => boolean): Promise<void> {
  await until(`it is so: ${isSo}`, () => {
    const { state } = driver;
    return state.phase === "receiving" && isSo(state.reception) ? true : undefined;
  });
}

/** Waits until everything that can happen now has happened. */
function aTurn(): Promise<void> {
  return new Promise((resolve) => setImmediate(resolve));
}

function withFlush(copies: Copies): Copies {
  return {
    store: (vbd) => copies.store(vbd),
    arrive: (vbd, arrived) => copies.arrive(vbd, arrived),
    flush: () => flush(),
    missing: () => copies.missing(),
    counts: () => copies.counts(),
    waitedFor: () => copies.waitedFor(),
    waitForSpace: () => copies.waitForSpace(),
    stopWaiting: () => copies.stopWaiting(),
    close: () => copies.close(),
  };
}

async function openSession(lost: (error: Error) => void = () => undefined): Promise<Session<SourceMessage>> {
  const hub = new MemoryHub();
  const [here, there] = [hub.join("B"), hub.join("A")];
  await Promise.all([here.start(), there.start()]);
  const decoder = codec.decodeDestination();
  await there.handle("/migration", async (channel) => {
    for await (const frame of channel.frames()) {
      const message = decoder.decode(frame);
      if (message !== undefined) told.push(message);
    }
  });
  const channel = await (await here.dial(there.addresses()[0]!)).open("/migration");
  return new Session(channel, { received: () => undefined, lost }, { decoder: codec.decodeSource() });
}
