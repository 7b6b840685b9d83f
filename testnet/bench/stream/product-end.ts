/**
 * One end of a stream of blocks for `bench -- stream`, with the product's own network, session, order of blocks and stores, as
 * they work after a handover. There is no guest; the receiving end asks for some blocks before their turn, as a guest's
 * reads do.
 *
 * `receive FILE SIZE IP` or `send FILE SIZE IP`, started with an IPC channel.
 */

import { generateKeyPair } from "@libp2p/crypto/keys";
import { CopyAttachment, openUngated } from "../../../node/data/attachment/copy-attachment.ts";
import { Session } from "../../../node/data/migration/session.ts";
import { PushWindow } from "../../../node/data/migration/source/push-window.ts";
import { readBlocks } from "../../../node/data/transfer/block-reader.ts";
import { codec } from "../../../node/data/transfer/codec.ts";
import { FlushBehind } from "../../../node/data/transfer/flush-behind.ts";
import { systemClock } from "../../../node/system/clock.ts";
import { keepFreedBuffers } from "../../../node/system/memory-return.ts";
import { Libp2pNetwork } from "../../../node/transport/libp2p-network.ts";
import type { Channel, Connection } from "../../../node/transport/network.ts";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BlockSender } from "../../../protocol/block-sender.ts";
import { MIGRATION_PROTOCOL } from "../../../protocol/limits.ts";
import type { DestinationMessage, SourceMessage } from "../../../protocol/messages.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { reached, type StreamFigures, told } from "./ends.ts";

/** As the default of `migration.inFlightBlocksMax`. */
const IN_FLIGHT_BLOCKS_MAX = 4096;
const PULL_EVERY_MS = 20;
const PING_EVERY_MS = 50;

const [role, path, size, ip] = process.argv.slice(2);

const silent = { debug: () => {}, info: () => {}, warn: () => {} };

async function startNetwork(): Promise<Libp2pNetwork> {
  const privateKey = await generateKeyPair("Ed25519");
  const network = new Libp2pNetwork(
    { privateKey, log: silent },
    { listen: [`/ip4/${ip}/tcp/0`], role: "data" },
  );
  await network.start();
  return network;
}

async function receive(path: string, sizeBytes: number): Promise<void> {
  const network = await startNetwork();
  await FileBlockStore.create(path, { sizeBytes }).close();
  const copies = CopyAttachment.of([openUngated({ path, sizeBytes })]);
  const served = Promise.withResolvers<void>();
  await network.handle(MIGRATION_PROTOCOL, async (channel, connection) => {
    const figures = await store(channel, {
      connection,
      copies,
      blockCount: blockCountOf(sizeBytes),
      sizeBytes,
    });
    reached("stored", figures);
    served.resolve();
  });
  reached("ready", network.addresses()[0]!);
  await served.promise;
  await told("end");
  await copies.close();
  await network.stop();
}

type Reception = { connection: Connection; copies: CopyAttachment; blockCount: number; sizeBytes: number };

/** Stores all blocks that arrive, and answers each message, as a destination does. */
async function store(
  channel: Channel,
  { connection, copies, blockCount, sizeBytes }: Reception,
): Promise<StreamFigures> {
  const figures: StreamFigures = { pullsMs: [], pingsMs: [] };
  const missing = BlockBitmap.full(blockCount);
  const pulled = new Map<number, number>();
  const complete = Promise.withResolvers<void>();
  const flushBehind = new FlushBehind({ flush: () => copies.flush(), failed: complete.reject });
  const received = async (message: SourceMessage): Promise<void> => {
    if (message.type !== "blocks") throw new Error(`unexpected ${message.type}`);
    const { ticket, vbd, runs, zeroes, data } = message;
    await copies.arrive(vbd, { runs, zeroes, data });
    flushBehind.arrived(data.length, { isLast: false });
    for (const { start, count } of [...runs, ...zeroes]) {
      missing.deleteRange(start, count);
      for (const [block, askedAtMs] of pulled) {
        if (block < start || block >= start + count) continue;
        figures.pullsMs.push(performance.now() - askedAtMs);
        pulled.delete(block);
      }
    }
    session.send({ type: "stored", ticket });
    if (missing.population === 0) complete.resolve();
  };
  const session = new Session<SourceMessage>(
    channel,
    { received, lost: complete.reject },
    { decoder: codec.decodeSource(), vbdSizesBytes: [sizeBytes] },
  );
  const pull = setInterval(() => {
    const block = missing.next(Math.floor(Math.random() * blockCount));
    if (block === undefined || pulled.has(block)) return;
    pulled.set(block, performance.now());
    session.send({ type: "pull", vbd: 0, runs: [{ start: block, count: 1 }] });
  }, PULL_EVERY_MS);
  const ping = setInterval(() => {
    connection.ping().then(
      (ms) => figures.pingsMs.push(ms),
      () => undefined,
    );
  }, PING_EVERY_MS);
  void session.read();
  try {
    await complete.promise;
  } finally {
    clearInterval(pull);
    clearInterval(ping);
  }
  return figures;
}

/** Sends all blocks of the file, in the order in which a source sends them after the handover. */
async function send(path: string, sizeBytes: number): Promise<void> {
  const network = await startNetwork();
  const file = FileBlockStore.open(path, { readOnly: true });
  reached("ready", "");
  const connection = await network.dial(await told("go"));
  connection.sendSteadily();
  const channel = await connection.open(MIGRATION_PROTOCOL);
  const sender = new BlockSender([blockCountOf(sizeBytes)], { hotSendsMax: 1 });
  sender.add([BlockBitmap.full(blockCountOf(sizeBytes))]);
  const window = new PushWindow(systemClock, IN_FLIGHT_BLOCKS_MAX);
  const fill = (): void => {
    for (const { ticket, vbd, runs, urgent } of sender.take(
      window.inFlightBlocksMax,
      window.messageBlocksMax,
    )) {
      window.sent(ticket);
      const purpose = urgent ? "pull" : "push";
      session.sendLater(() => readBlocks(file, { ticket, purpose, vbd, runs }), urgent ? "urgent" : "bulk");
    }
  };
  const over = Promise.withResolvers<void>();
  const received = (message: DestinationMessage): void => {
    if (message.type === "stored") {
      sender.acknowledge(message.ticket);
      window.stored(message.ticket);
    } else if (message.type === "pull") sender.hurry(message.vbd, message.runs);
    else throw new Error(`unexpected ${message.type}`);
    fill();
    if (sender.isIdle) over.resolve();
  };
  const session = new Session<DestinationMessage>(
    channel,
    { received, lost: over.reject },
    { decoder: codec.decodeDestination(), vbdSizesBytes: [sizeBytes] },
  );
  void session.read();
  fill();
  await over.promise;
  await told("end");
  await file.close();
  await network.stop();
}

keepFreedBuffers();
await (role === "receive" ? receive : send)(path!, Number(size));
process.disconnect();
