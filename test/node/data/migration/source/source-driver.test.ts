import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, it, onTestFinished } from "vitest";
import type { Attachment } from "../../../../../node/data/attachment/attachment.ts";
import { Session } from "../../../../../node/data/migration/session.ts";
import type { SourceDeps, SourceOptions } from "../../../../../node/data/migration/source/source-deps.ts";
import { SourceDriver } from "../../../../../node/data/migration/source/source-driver.ts";
import { codec } from "../../../../../node/data/transfer/codec.ts";
import { RateLimiter } from "../../../../../node/data/transfer/rate-limiter.ts";
import { FaultPoints } from "../../../../../node/errors/fault-points.ts";
import { NO_LOG } from "../../../../../node/system/log.ts";
import { SpareCores } from "../../../../../node/system/spare-cores.ts";
import type { Channel } from "../../../../../node/transport/network.ts";
import { BlockBitmap } from "../../../../../protocol/block-bitmap.ts";
import { BlockSender, countOf } from "../../../../../protocol/block-sender.ts";
import { GenerationLog } from "../../../../../protocol/generation-log.ts";
import { MIGRATION_PROTOCOL } from "../../../../../protocol/limits.ts";
import type { DestinationMessage, SourceMessage } from "../../../../../protocol/messages.ts";
import type { SourceState } from "../../../../../protocol/source.ts";
import { BLOCK_SIZE_BYTES, type BlockRun } from "../../../../../protocol/units.ts";
import { SPARSE } from "../../../../../protocol/wire.ts";
import { FileBlockStore } from "../../../../../storage/blocks/file-block-store.ts";
import { within } from "../../../../../testnet/harness/waiting.ts";
import { SourceStory } from "../../../../protocol/source-story.ts";
import { MemoryHub } from "../../../transport/memory-network.ts";

const BLOCK_COUNT = 1024;
/** So many blocks are pushed before the destination has stored any. */
const PUSHED_AT_FIRST = 32;
/** How many reads the guest at the destination makes, one after the other. */
const READS = 12;

const SIZE_BYTES = BLOCK_COUNT * BLOCK_SIZE_BYTES;

type Serve = (channel: Channel) => Promise<void>;

/** Starts a source that has just handed its domain over, and whose destination lacks all blocks of an empty disk. */
async function startPushing(serve: Serve): Promise<void> {
  const sender = new BlockSender([BLOCK_COUNT], { hotSendsMax: 1 });
  await startSource(serve, { state: { phase: "post-copy", link: "down", sender }, inFlightBlocksMax: 4096 });
}

async function startSource(
  serve: Serve,
  {
    state,
    inFlightBlocksMax,
    content = [],
    attachment,
    filter,
    nowMs = () => 0,
    bandwidthMaxBytesPerSecond: bytesPerSecond,
  }: {
    state: SourceState;
    inFlightBlocksMax: number;
    /** The blocks of the disk that are not zero. */
    content?: readonly number[];
    attachment?: Partial<Attachment>;
    filter?: SourceDeps["filter"];
    nowMs?: () => number;
    bandwidthMaxBytesPerSecond?: number;
  },
): Promise<SourceDriver> {
  const folder = await mkdtemp(join(tmpdir(), "sojourn-source-"));
  const disk = FileBlockStore.create(join(folder, "root.raw"), { sizeBytes: SIZE_BYTES });
  for (const block of content) await disk.write(block * BLOCK_SIZE_BYTES, Buffer.alloc(BLOCK_SIZE_BYTES, 1));
  const hub = new MemoryHub();
  const [here, there] = [hub.join("A"), hub.join("B")];
  await Promise.all([here.start(), there.start()]);

  await there.handle(MIGRATION_PROTOCOL, serve);

  const clock = { nowMs, wallMs: () => 0 };
  const { context } = new SourceStory({ inFlightBlocksMax });
  const vbds = [{ name: "root", sizeBytes: SIZE_BYTES }];
  const driver = new SourceDriver(
    state,
    { ...context, domain: { ...context.domain, vbds }, log: GenerationLog.of([BLOCK_COUNT], []) },
    {
      network: here,
      clock,
      cores: new SpareCores(clock),
      log: NO_LOG,
      faults: new FaultPoints({ enabled: false }),
      attachment: { ...attachment, store: () => disk } as Partial<Attachment>,
      filter,
      changed: () => undefined,
    } as Partial<SourceDeps> as SourceDeps,
    {
      address: async () => there.addresses()[0]!,
      stallTimeoutMs: 60_000,
      freezeTimeoutMs: 1000,
      connectionBytesMax: Number.POSITIVE_INFINITY,
      reconnectDelayMs: { min: 10, max: 10 },
      limiter: new RateLimiter(clock, bytesPerSecond === undefined ? [] : [{ bytesPerSecond }]),
    } satisfies SourceOptions,
  );
  onTestFinished(async () => {
    await driver.stop();
    await Promise.all([here.stop(), there.stop()]);
    await disk.close();
    await rm(folder, { recursive: true });
  });
  await driver.start([]);
  return driver;
}

it("a guest that reads much at the destination does not stop the pushes of the other blocks", async () => {
  let pushed = 0;
  const hasMore = Promise.withResolvers<void>();
  await startPushing(async (channel) => {
    let reads = 0;
    // The last blocks of the disk, which are pushed last.
    const read = (): void =>
      session.send({ type: "pull", vbd: 0, runs: [{ start: BLOCK_COUNT - ++reads, count: 1 }] });
    const received = (message: SourceMessage): void => {
      if (message.type === "handover") {
        session.send({ type: "resumed", missing: [BlockBitmap.full(BLOCK_COUNT)] });
        read();
      }
      if (message.type !== "blocks") return;
      // The disk is empty, so its blocks come as zeroes. The destination stores no pushed ones in this test, so only the answered reads can make room for more.
      if (message.purpose === "push") {
        pushed += countOf(message.zeroes);
        if (pushed > PUSHED_AT_FIRST) hasMore.resolve();
        return;
      }
      session.send({ type: "stored", ticket: message.ticket });
      if (reads < READS) read();
    };
    const session: Session<SourceMessage> = new Session(
      channel,
      { received, lost: hasMore.reject },
      { decoder: codec.decodeSource(), vbdSizesBytes: [SIZE_BYTES] },
    );
    await session.read();
  });
  await within("more blocks are pushed", hasMore.promise, 20_000);
});

it("blocks have a sparse checksum", async () => {
  const flags = Promise.withResolvers<number>();
  await startPushing(async (channel) => {
    const decoder = codec.decodeSource();
    decoder.setVbds([SIZE_BYTES]);
    const send = async (message: DestinationMessage): Promise<void> =>
      channel.send(codec.encode(message)[0]!);
    for await (const frame of channel.frames()) {
      const message = decoder.decode(frame);
      if (message?.type === "handover") {
        await send({ type: "resumed", missing: [BlockBitmap.full(BLOCK_COUNT)] });
      } else if (message?.type === "blocks") {
        return flags.resolve(new DataView(frame.buffer, frame.byteOffset).getUint16(2));
      }
    }
  });
  expect(await within("blocks are pushed", flags.promise, 20_000)).toBe(SPARSE);
});

/** Returns a source's state before it has sent the first block of its disk. */
function beforeCopying(): SourceState {
  const { state } = new SourceStory().toPreCopy();
  if (state.phase !== "pre-copy") throw new Error(state.phase);
  const sender = new BlockSender([BLOCK_COUNT], { hotSendsMax: 1 });
  sender.add([BlockBitmap.full(BLOCK_COUNT)]);
  const none = [new BlockBitmap(BLOCK_COUNT)];
  return { ...state, link: "down", trip: { ...state.trip, sender, written: none, deferred: none } };
}

it("the link's pace counts no zero blocks, and none that the destination had already", async () => {
  const counts = { sent: 0, found: 0 };
  const isCopied = Promise.withResolvers<void>();
  let nowMs = 0;
  const driver = await startSource(
    async (channel) => {
      let offers = 0;
      const received = (message: SourceMessage): void => {
        if (message.type === "begin") {
          session.send({ type: "abilities", names: ["known-blocks"] });
          const copies = [{ kind: "none" }] as const;
          session.send({ type: "accept", version: 1, session: "s1", copies, memoryTaken: 0 });
        } else if (message.type === "offer") {
          // The destination has one block of the first offer, all blocks of the second one, and so on.
          const { ticket, runs } = message;
          const lacking = offers++ % 2 === 0 ? countOf(runs) - 1 : 0;
          counts.found += countOf(runs) - lacking;
          if (lacking === 0) session.send({ type: "stored", ticket });
          else session.send({ type: "lacking", ticket, places: [{ start: 0, count: lacking }] });
        } else if (message.type === "blocks") {
          counts.sent += countOf(message.runs);
          session.send({ type: "stored", ticket: message.ticket });
        } else if (message.type === "memory-begin") {
          isCopied.resolve();
        }
      };
      const session: Session<SourceMessage> = new Session(
        channel,
        { received, lost: isCopied.reject },
        { decoder: codec.decodeSource(), vbdSizesBytes: [SIZE_BYTES] },
      );
      await session.read();
    },
    {
      state: beforeCopying(),
      // One message at a time: when the source looks for the last time, only zero blocks are on their way.
      inFlightBlocksMax: 24,
      content: Array.from({ length: BLOCK_COUNT - 128 }, (_, block) => block).filter(
        (block) => block % 4 > 0,
      ),
      attachment: { roundOf: () => undefined, takeRound: () => [new BlockBitmap(BLOCK_COUNT)] },
      // Blocks are offered only on a slow link. But a second passes between two looks at the clock, so nothing waits.
      bandwidthMaxBytesPerSecond: 1_000_000,
      nowMs: () => (nowMs += 1000),
    },
  );
  await within("the disk is copied", isCopied.promise, 20_000);
  expect(counts.found).toBeGreaterThan(24);
  expect(counts.sent + counts.found).toBe(0.75 * (BLOCK_COUNT - 128));
  expect(driver.state).toMatchObject({ trip: { pace: { last: { carriedBlocks: counts.sent } } } });
});

it("a block in doubt is sent again if the destination's daemon restarts before it is stored", async () => {
  const runs = [{ start: 5, count: 1 }];
  const sentAgain = Promise.withResolvers<readonly BlockRun[]>();
  let sessions = 0;
  await startSource(
    async (channel) => {
      const name = `s${++sessions}`;
      const received = (message: SourceMessage): void => {
        if (message.type === "begin") {
          session.send({
            type: "accept",
            version: 1,
            session: name,
            copies: [{ kind: "none" }],
            memoryTaken: 0,
          });
        } else if (message.type === "blocks") {
          if (name === "s1") session.end(new Error("the daemon is restarted"));
          else sentAgain.resolve(message.zeroes);
        }
      };
      const session: Session<SourceMessage> = new Session(
        channel,
        { received, lost: () => undefined },
        { decoder: codec.decodeSource(), vbdSizesBytes: [SIZE_BYTES] },
      );
      await session.read();
    },
    {
      state: { phase: "negotiating", link: "down", attempt: 1 },
      inFlightBlocksMax: 24,
      filter: { undecided: () => [{ vbd: 0, runs }], toSend: async () => [], close: async () => undefined },
      attachment: {
        beginWindow: async () => undefined,
        startRounds: () => [{ written: new BlockBitmap(BLOCK_COUNT) }],
        stopRounds: () => undefined,
        roundOf: () => undefined,
        takeRound: () => [new BlockBitmap(BLOCK_COUNT)],
      },
    },
  );
  expect(await within("the block is sent again", sentAgain.promise, 10_000)).toEqual(runs);
});
