/**
 * Tests blocks that are first offered by their checksums, so that only those are sent which the destination does not
 * find on its own disks.
 */

import { randomBytes } from "node:crypto";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, afterEach, expect, it } from "vitest";
import {
  type KnownDisks,
  OfferReception,
} from "../../../../node/data/migration/destination/offer-reception.ts";
import { Offers } from "../../../../node/data/migration/source/offers.ts";
import { RateLimiter } from "../../../../node/data/transfer/rate-limiter.ts";
import type { SourceMessage } from "../../../../protocol/messages.ts";
import { until } from "../../../../testnet/harness/waiting.ts";

type BlocksMessage = Extract<SourceMessage, { type: "blocks" }>;

const BLOCK = 4096;
const COUNT = 64;
const SIZE = COUNT * BLOCK + 100;
const SLOW = { bytesPerSecond: 2_500_000 };

const folder = mkdtempSync(join(tmpdir(), "sojourn-offers-"));
const receptions: OfferReception[] = [];
afterEach(() => Promise.all(receptions.splice(0).map((reception) => reception.close())));
afterAll(() => rmSync(folder, { recursive: true }));

function fileOf(name: string, content: Uint8Array): string {
  writeFileSync(join(folder, name), content);
  return join(folder, name);
}

function receptionOf(disks: Partial<KnownDisks>): OfferReception {
  const reception = new OfferReception(async () => ({ own: [], others: [], ...disks }), [SIZE]);
  receptions.push(reception);
  return reception;
}

function offersOf(): Offers {
  const offers = new Offers(new RateLimiter({ nowMs: () => 0, wallMs: () => 0 }, []));
  // The first blocks of a migration are always sent without asking the destination whether it has them.
  const first = blocksOf(Buffer.alloc(COUNT * BLOCK));
  for (let sent = 0; sent < 512; sent += COUNT) expect(offers.of(first, SLOW)).toBe(first);
  return offers;
}

function blocksOf(data: Buffer, { ticket = 1, start = 0 } = {}): BlocksMessage {
  const runs = [{ start, count: Math.ceil(data.length / BLOCK) }];
  return { type: "blocks", ticket, purpose: "precopy", vbd: 0, runs, zeroes: [], data };
}

/** Returns the offer for this message. Until the destination has had a block, only one message in four is offered. */
function offerOf(offers: Offers, message: BlocksMessage): Extract<SourceMessage, { type: "offer" }> {
  for (let tries = 0; tries < 4; tries++) {
    const offer = offers.of(message, SLOW);
    if (offer.type === "offer") return offer;
  }
  throw new Error("no offer");
}

/**
 * Passes a message from the source to the destination, as the real code does. Returns what arrives, and how many
 * blocks were sent.
 */
async function exchange(
  { offers, reception }: { offers: Offers; reception: OfferReception },
  message: BlocksMessage,
  read = (block: number) => message.data.subarray(block * BLOCK, (block + 1) * BLOCK),
): Promise<{ arrived: BlocksMessage; sentBlocks: number }> {
  const offer = offerOf(offers, message);
  const answer = await reception.offered(offer);
  if (answer?.type === "blocks") return { arrived: answer, sentBlocks: 0 };
  const { offered: _offered, ...wanted } = offers.lacking(answer!);
  const blocks = wanted.runs.flatMap(({ start, count }) =>
    Array.from({ length: count }, (_, i) => start + i),
  );
  const data = Buffer.concat(blocks.map(read));
  const arrived = reception.completed({ ...message, ...wanted, zeroes: [], data });
  return { arrived, sentBlocks: blocks.length };
}

it("blocks that the destination finds on its own disks are not sent", async () => {
  const template = randomBytes(COUNT * BLOCK);
  const disk = Buffer.from(template);
  randomBytes(10 * BLOCK).copy(disk, 5 * BLOCK);
  const reception = receptionOf({ others: [fileOf("template", template)] });
  const offers = offersOf();
  const found = await until("the template is known", async () => {
    const result = await exchange({ offers, reception }, blocksOf(disk));
    return result.sentBlocks < COUNT ? result : undefined;
  });
  expect(found.sentBlocks).toBe(10);
  expect(found.arrived).toEqual({ ...blocksOf(disk), data: expect.anything() });
  expect(disk.equals(found.arrived.data)).toBe(true);
});

it("a block is not sent twice in one migration if the destination still has it", async () => {
  const disk = randomBytes(32 * BLOCK);
  const reception = receptionOf({ own: [fileOf("own", Buffer.concat([disk, Buffer.alloc(32 * BLOCK)]))] });
  const offers = offersOf();
  expect((await exchange({ offers, reception }, blocksOf(disk))).sentBlocks).toBe(32);
  const again = await exchange({ offers, reception }, blocksOf(disk, { ticket: 2, start: 32 }));
  expect(again.sentBlocks).toBe(0);
  expect(disk.equals(again.arrived.data)).toBe(true);
});

it("a block that the guest has changed since it was offered is sent with its new content", async () => {
  const reception = receptionOf({});
  const disk = randomBytes(COUNT * BLOCK);
  const later = Buffer.alloc(BLOCK, 7);
  const { arrived } = await exchange({ offers: offersOf(), reception }, blocksOf(disk), () => later);
  expect(later.equals(arrived.data.subarray(0, BLOCK))).toBe(true);
});

it("a block is sent if the destination's disk has changed since it was examined", async () => {
  const template = randomBytes(COUNT * BLOCK);
  const path = fileOf("changing", template);
  const reception = receptionOf({ others: [path] });
  const offers = offersOf();
  await until("the template is known", async () => {
    const { sentBlocks } = await exchange({ offers, reception }, blocksOf(template));
    return sentBlocks === 0 ? true : undefined;
  });
  writeFileSync(path, randomBytes(COUNT * BLOCK), { flag: "r+" });
  expect((await exchange({ offers, reception }, blocksOf(template))).sentBlocks).toBe(COUNT);
});

it("blocks are not offered over a fast link, or if a guest waits for them", () => {
  const message = blocksOf(randomBytes(COUNT * BLOCK));
  expect(offersOf().of(message, { bytesPerSecond: 125e6 })).toBe(message);
  expect(offersOf().of({ ...message, purpose: "pull" }, SLOW).type).toBe("blocks");
});

it("blocks are all offered only while the destination has some of them", () => {
  const message = blocksOf(randomBytes(COUNT * BLOCK));
  const offers = offersOf();
  const offered = (lackingBlocks: number): number => {
    let count = 0;
    for (let ticket = 1; ticket <= 80; ticket++) {
      if (offers.of({ ...message, ticket }, SLOW).type === "blocks") continue;
      count += 1;
      offers.lacking({ type: "lacking", ticket, places: [{ start: 0, count: lackingBlocks }] });
    }
    return count;
  };
  expect(offered(COUNT)).toBe(20);
  expect(offers.areWorthwhile).toBe(false);
  expect(offered(COUNT / 2)).toBe(80);
  expect(offers.areWorthwhile).toBe(true);
  expect(offered(COUNT)).toBeLessThan(40);
  expect(offers.areWorthwhile).toBe(false);
});

it("a peer is refused if it asks for blocks that were not offered, or sends some that were not lacking", async () => {
  const offers = offersOf();
  const message = blocksOf(randomBytes(COUNT * BLOCK));
  const offer = offerOf(offers, message);
  expect(() => offers.lacking({ type: "lacking", ticket: 1, places: [{ start: COUNT, count: 1 }] })).toThrow(
    "PROTOCOL_BAD_FIELD",
  );
  expect(() => offers.lacking({ type: "lacking", ticket: 9, places: [{ start: 0, count: 1 }] })).toThrow(
    "PROTOCOL_BAD_FIELD",
  );
  const reception = receptionOf({});
  await reception.offered(offer);
  expect(() => reception.completed(blocksOf(randomBytes(BLOCK)))).toThrow("PROTOCOL_BAD_FIELD");
  const other = receptionOf({});
  await other.offered(offer);
  expect(() => other.offered(offer)).toThrow("PROTOCOL_BAD_FIELD");
});

it("offered blocks are forgotten when the session ends", async () => {
  const reception = receptionOf({});
  const offer = offerOf(offersOf(), blocksOf(randomBytes(COUNT * BLOCK)));
  const coming = reception.offered(offer);
  reception.forget();
  expect(await coming).toBeUndefined();
  expect(await reception.offered(offer)).toMatchObject({ type: "lacking" });
});

it("no disk is opened for the offers that still wait when the migration ends", async () => {
  let opened = 0;
  const disks = async (): Promise<KnownDisks> => {
    opened += 1;
    return { own: [], others: [] };
  };
  const reception = new OfferReception(disks, [SIZE]);
  const offer = offerOf(offersOf(), blocksOf(randomBytes(COUNT * BLOCK)));
  const answers = [reception.offered(offer), reception.offered({ ...offer, ticket: 2 })];
  await reception.close();
  expect(await Promise.all(answers)).toEqual([undefined, undefined]);
  expect(opened).toBe(0);
});
