/** Examples of all messages, for a domain with two vbds. The last block of the second vbd is short. */

import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { CHUNK_BLOCKS } from "../../protocol/block-bitmap-wire.ts";
import { DIGEST_SIZE_BYTES } from "../../protocol/limits.ts";
import type { Message } from "../../protocol/messages.ts";
import { blockCountOf } from "../../protocol/units.ts";

export const SIZES_BYTES = [3 * CHUNK_BLOCKS * 4096, 5 * 4096 + 100] as const;

const [FIRST, SECOND] = [blockCountOf(SIZES_BYTES[0]), blockCountOf(SIZES_BYTES[1])];

const scattered = new BlockBitmap(FIRST);
for (let block = CHUNK_BLOCKS + 5; block < 2 * CHUNK_BLOCKS; block += 2) scattered.add(block);
scattered.addRange(2 * CHUNK_BLOCKS, CHUNK_BLOCKS);

const written = [BlockBitmap.of(FIRST, [0, 1, 2, 4096, FIRST - 1]), new BlockBitmap(SECOND)];
const missing = [scattered, BlockBitmap.full(SECOND)];

function bytes(length: number): Uint8Array {
  return Uint8Array.from({ length }, (_, index) => (index * 7) & 255);
}

const begin = {
  type: "begin",
  version: 1,
  migration: "5a1c6e3e-1",
  generation: 4,
  domain: {
    id: "9f7b1d5c-0a3e-4d55-8a6c-7f10c2f0a001",
    name: "grün-web",
    hypervisor: "qemu",
    memoryBytes: 2 ** 40,
    config: '{\n"machine":"q35"}',
    vbds: [
      { name: "root", sizeBytes: SIZES_BYTES[0] },
      { name: "data", sizeBytes: SIZES_BYTES[1] },
    ],
  },
  dataBytes: 2 ** 33,
} as const;

/** At least one example for each type of message. Without an example for a new type, this does not compile. */
export const EXAMPLES = {
  begin: [begin, { ...begin, domain: { ...begin.domain, config: "" } }],
  ladder: [
    {
      type: "ladder",
      choices: [
        { rung: "bitmaps", reason: "replica of generation 3, blocks written in generation 4" },
        { rung: "everything", reason: "" },
      ],
    },
  ],
  "ask-hashes": [
    { type: "ask-hashes", vbd: 0, level: "region", start: 95, count: 1 },
    { type: "ask-hashes", vbd: 1, level: "block", start: 0, count: SECOND },
  ],
  blocks: [
    {
      type: "blocks",
      ticket: 2 ** 40,
      purpose: "push",
      vbd: 1,
      runs: [
        { start: 1, count: 1 },
        { start: 5, count: 1 },
      ],
      zeroes: [{ start: 2, count: 2 }],
      data: bytes(4096 + 100),
    },
    {
      type: "blocks",
      ticket: 0,
      purpose: "precopy",
      vbd: 0,
      runs: [],
      zeroes: [{ start: 0, count: 256 }],
      data: bytes(0),
    },
    {
      type: "blocks",
      ticket: 1,
      purpose: "pull",
      vbd: 0,
      runs: [
        { start: FIRST - 200, count: 100 },
        { start: FIRST - 100, count: 100 },
      ],
      zeroes: [],
      data: bytes(200 * 4096),
    },
  ],
  "memory-begin": [{ type: "memory-begin", attempt: 1 }],
  "memory-open": [{ type: "memory-open", migration: "m", attempt: 2, offset: 2 ** 33 }],
  memory: [
    { type: "memory", offset: 0, data: bytes(1000) },
    { type: "memory", offset: Number.MAX_SAFE_INTEGER, data: bytes(0) },
  ],
  log: [
    { type: "log", entries: [], replicas: [] },
    {
      type: "log",
      entries: [
        { first: 1, last: 2, written },
        { first: 3, last: 3, written: missing },
      ],
      replicas: [
        { host: "12D3KooWA", generation: 2 },
        { host: "12D3KooWB", generation: 3 },
      ],
    },
  ],
  prepare: [{ type: "prepare", attempt: 3, written, missing }],
  "memory-ended": [{ type: "memory-ended", attempt: 3, memoryBytes: 4_294_967_296 }],
  handover: [{ type: "handover", migration: "m", generation: 5 }],
  abort: [{ type: "abort", migration: "m", reason: "cancelled:\n\u{1f6d1} by the operator" }],
  finished: [{ type: "finished", migration: "\ufeffm" }],
  offer: [
    {
      type: "offer",
      ticket: 5,
      purpose: "precopy",
      vbd: 1,
      runs: [{ start: 1, count: 2 }],
      zeroes: [{ start: 4, count: 1 }],
      digests: bytes(2 * DIGEST_SIZE_BYTES),
    },
  ],
  choices: [{ type: "choices", choices: [{ host: "alpha", chosen: "beta", home: "gamma" }] }],
  lacks: [
    {
      type: "lacks",
      lacks: [{ host: "beta", point: { generation: 7, number: 4, atMs: 9 }, blocks: written }],
    },
  ],
  "points-lost": [{ type: "points-lost", points: ["7.2", "6.end"], reason: "no space" }],
  "guest-state": [
    { type: "guest-state", isPaused: true },
    { type: "guest-state", isPaused: false },
  ],
  exported: [{ type: "exported" }],
  "drop-points": [{ type: "drop-points" }],
  damaged: [{ type: "damaged", vbd: 0, runs: [{ start: 3, count: 2 }] }],
  "copy-point": [{ type: "copy-point", generation: 7, number: 412, atMs: 1_800_000_000_000 }],
  schedules: [
    { type: "schedules", domain: "web", generation: 7, schedules: [] },
    {
      type: "schedules",
      domain: "web",
      generation: 7,
      schedules: [
        { host: "alpha" },
        {
          host: "beta",
          everyMs: 60_000,
          keep: 24,
          quiesce: true,
          point: { generation: 7, number: 1, atMs: 5 },
          bandwidth: [{ bytesPerSecond: 9, hours: { from: 22, to: 0 } }, { bytesPerSecond: 1 }],
        },
      ],
    },
  ],
  "memory-keys": [
    {
      type: "memory-keys",
      keys: [
        { host: "A", key: bytes(32) },
        { host: "B", key: bytes(32) },
      ],
    },
  ],
  "ask-tags": [{ type: "ask-tags", key: bytes(16) }],
  "memory-kept": [
    {
      type: "memory-kept",
      offset: 2 ** 33,
      pages: [
        { place: 12, number: 0 },
        { place: 4108, number: 1 },
        { place: 9000, number: 2 ** 35 },
      ],
      sum: 2 ** 32 - 1,
      data: bytes(1000),
    },
    { type: "memory-kept", offset: 0, pages: [{ place: 0, number: 7 }], sum: 0, data: bytes(0) },
  ],
  "memory-reached": [{ type: "memory-reached", page: 2 ** 35 }],
  "memory-changes": [
    {
      type: "memory-changes",
      offset: 2 ** 33,
      pages: [
        { place: 12, slot: 65_535, isChanges: true },
        { place: 9000, slot: 3, isChanges: false },
      ],
      digest: bytes(DIGEST_SIZE_BYTES),
      data: bytes(9100),
    },
  ],
  packed: [{ type: "packed", sizeBytes: 70_000, data: bytes(300) }],
  "packed-next": [{ type: "packed-next", isFirst: true, sizeBytes: 70_000, data: bytes(300) }],
  accept: [
    {
      type: "accept",
      version: 1,
      session: "s-1",
      copies: [{ kind: "replica", generation: 3 }, { kind: "none" }],
      memoryTaken: 77,
    },
    {
      type: "accept",
      version: 1,
      session: "s-2",
      copies: [
        { kind: "unknown", reason: "written by someone else" },
        { kind: "unknown", reason: "" },
      ],
      memoryTaken: 0,
    },
  ],
  abilities: [
    { type: "abilities", names: ["zstd", "something later"] },
    { type: "abilities", names: [] },
  ],
  refuse: [{ type: "refuse", code: "DISK_FULL", reason: "20 GiB needed" }],
  hashes: [
    { type: "hashes", vbd: 0, level: "region", start: 90, digests: bytes(6 * DIGEST_SIZE_BYTES) },
    { type: "hashes", vbd: 1, level: "block", start: 0, digests: bytes(SECOND * DIGEST_SIZE_BYTES) },
  ],
  stored: [{ type: "stored", ticket: 127 }],
  "stored-batch": [{ type: "stored-batch", tickets: [127, 129, 128] }],
  lacking: [
    {
      type: "lacking",
      ticket: 5,
      places: [
        { start: 0, count: 1 },
        { start: 200, count: 56 },
      ],
    },
  ],
  "memory-ready": [{ type: "memory-ready", attempt: 1 }],
  "memory-taken": [{ type: "memory-taken", offset: 2 ** 35 + 1 }],
  "page-tags": [{ type: "page-tags", pages: [0, 1, 2 ** 35], tags: bytes(3 * 16) }],
  "lacking-pages": [{ type: "lacking-pages", attempt: 2, offset: 2 ** 34 }],
  prepared: [{ type: "prepared" }],
  resumed: [{ type: "resumed", missing }],
  pull: [{ type: "pull", vbd: 0, runs: [{ start: 7, count: 32_768 }] }],
  synchronised: [{ type: "synchronised", counts: { pushed: 1, pulled: 2, superseded: 3, late: 2 ** 32 } }],
  failed: [{ type: "failed", code: "MEMORY_REFUSED", reason: "x" }],
  aborted: [{ type: "aborted", migration: "m" }],
  "guest-lost": [{ type: "guest-lost", reason: "QEMU, process 712, ended" }],
  "held-up": [{ type: "held-up", reason: "the disk of bravo is full" }],
} as const satisfies { [Type in Message["type"]]: readonly Extract<Message, { type: Type }>[] };
