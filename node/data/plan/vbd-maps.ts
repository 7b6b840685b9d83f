/**
 * Makes the picture of a disk that shows in which generation each part of it was last written. A generation is the VM's
 * time on one host. Each has a row of cells that count the blocks last written in that generation. A copy of
 * generation `g` lacks the blocks of all rows after `g`.
 *
 * One map is made at a time. It is kept for `KEPT_MS`, and all callers in that time get the same one.
 */

import { setImmediate } from "node:timers/promises";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { decodeChunks, type PlacedChunks } from "../../../protocol/block-bitmap-wire.ts";
import { BLOCK_SIZE_BYTES, blockCountOf, type Generation } from "../../../protocol/units.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import type { VbdCells, VbdMapRows, VbdPart } from "../../ipc/data-side.ts";
import { openCopy } from "../attachment/copy-attachment.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Migrations } from "../migration/migrations.ts";
import { type Cells, cellCountOf, countRows, type MapRow } from "./map-rows.ts";

const KEPT_MS = 10_000;
const KEPT_MAX = 64;
/** A picture has at most this many rows. If there are more generations, the oldest ones share a row. */
const ROWS_MAX = 6;
/**
 * The file system is asked for the extents of this much of a file at a time, and for at most `EXTENTS_TIME_MAX_MS`
 * altogether, because a fragmented file has millions of extents.
 */
const EXTENTS_WINDOW_BYTES = 4 * 2 ** 30;
const EXTENTS_TIME_MAX_MS = 3_000;

export type VbdMapsDeps = {
  metadata: Metadata;
  domains: Pick<HostDomains, "mine" | "writesOf" | "vbds">;
  migrations: Pick<Migrations, "summary" | "incoming" | "outgoing">;
};

/**
 * The blocks written in the generations `first` to `last`. A generation is the VM's time on one host. `open`: the
 * generation is the present one, so that more blocks may follow.
 */
type Layer = { first: Generation; last: Generation; open?: true; chunks: Iterable<PlacedChunks> };

export class VbdMaps {
  readonly #deps: VbdMapsDeps;
  readonly #queue = new SerialQueue();
  readonly #kept = new Map<string, { map: Promise<VbdMapRows>; untilMs: number }>();

  constructor(deps: VbdMapsDeps) {
    this.#deps = deps;
  }

  /**
   * Returns the picture of a disk. Throws DOMAIN_FROZEN while a migration has frozen the VM: nothing may delay its
   * handover then.
   */
  async map(query: string, part: VbdPart): Promise<VbdMapRows> {
    const record = await this.#deps.domains.mine(query);
    this.#refuseFrozen(record);
    const key = JSON.stringify([record.id, record.generation, part.vbd, part.cells, part.from, part.to]);
    const now = performance.now();
    for (const [old, { untilMs }] of this.#kept) {
      if (untilMs <= now || this.#kept.size >= KEPT_MAX) this.#kept.delete(old);
    }
    const known = this.#kept.get(key);
    if (known !== undefined) return known.map;
    const map = this.#queue.run(() => this.#draw(record, part));
    this.#kept.set(key, { map, untilMs: now + KEPT_MS });
    map.catch(() => this.#kept.delete(key));
    return map;
  }

  async #draw(found: DomainRecord, part: VbdPart): Promise<VbdMapRows> {
    const { domains } = this.#deps;
    const { written, untrusted } = await this.#writesOf(found);
    const record = await domains.mine(found.id);
    const index = part.vbd === undefined ? 0 : record.vbds.findIndex(({ name }) => name === part.vbd);
    const vbd = record.vbds[index];
    if (vbd === undefined) throw new NodeError("VBD_UNKNOWN", { domain: record.name, vbd: part.vbd ?? "" });
    const cells = cellsOf(vbd.sizeBytes, part);
    const onTurn = (): void => this.#refuseFrozen(record);
    const layers = await this.#layers(record, index, { open: written[index]!, cells, onTurn });
    const rows = await countRows(
      layers.map(({ chunks }) => chunks),
      cells,
      onTurn,
    );
    const missing = this.#missing(record, index);
    const lacking = missing && (await countRows([missing.chunks()], cells, onTurn))[0]!;
    return {
      sizeBytes: vbd.sizeBytes,
      from: cells.first * BLOCK_SIZE_BYTES,
      to: Math.min(cells.end * BLOCK_SIZE_BYTES, vbd.sizeBytes),
      cellBytes: cells.cellBlocks * BLOCK_SIZE_BYTES,
      lanes: joinOldest(layers, rows).map(({ counts, ...row }) => ({ ...row, ...drawn(counts, cells) })),
      ...(lacking && { missing: drawn(lacking, cells) }),
      ...(untrusted[index] === undefined ? {} : { untrusted: untrusted[index] }),
    };
  }

  /** A migration keeps our own logs of the VM's writes up to date. Otherwise, ask the hypervisor for them. */
  async #writesOf(record: DomainRecord): ReturnType<HostDomains["writesOf"]> {
    const { domains, migrations } = this.#deps;
    const attachment = domains.vbds.attachment(record.id);
    const isMoving =
      migrations.outgoing(record.id) !== undefined || migrations.incoming(record.id) !== undefined;
    if (!isMoving || attachment === undefined) return domains.writesOf(record);
    return { written: attachment.written(), untrusted: attachment.untrusted() };
  }

  /** The blocks that the VM's migration still has to send to the destination; undefined if the VM does not migrate. */
  #missing({ id }: DomainRecord, vbd: number): BlockBitmap | undefined {
    const { domains, migrations } = this.#deps;
    if (migrations.incoming(id) !== undefined) return domains.vbds.attachment(id)?.missing()[vbd];
    const state = migrations.outgoing(id)?.state;
    if (state === undefined) return undefined;
    const sender = "sender" in state ? state.sender : "trip" in state ? state.trip?.sender : undefined;
    return sender?.toSend[vbd];
  }

  async #layers(
    record: DomainRecord,
    vbd: number,
    { open, cells, onTurn }: { open: BlockBitmap; cells: Cells; onTurn(): void },
  ): Promise<Layer[]> {
    const { generation } = record;
    const blockCount = blockCountOf(record.vbds[vbd]!.sizeBytes);
    const log = await this.#deps.metadata.generations.readLog(record.id);
    const ended = log.filter(({ last }) => last < generation).reverse();
    const before = (ended.at(-1)?.first ?? generation) - 1;
    const allocated = await this.#allocated(record, vbd, { cells, onTurn });
    return [
      { first: generation, last: generation, open: true, chunks: open.chunks() },
      ...ended.map(({ first, last, written }) => {
        return { first, last, chunks: decodeChunks(written[vbd]!, blockCount) };
      }),
      ...(allocated ? [{ first: Math.min(1, before), last: before, chunks: allocated.chunks() }] : []),
    ];
  }

  /** Returns the allocated blocks. Undefined for a device, or if listing the file's extents takes too long. */
  async #allocated(
    record: DomainRecord,
    vbd: number,
    { cells, onTurn }: { cells: Cells; onTurn(): void },
  ): Promise<BlockBitmap | undefined> {
    const file = (await this.#deps.domains.vbds.filesOf(record))[vbd]!;
    const store = openCopy(file);
    const blocks = new BlockBitmap(blockCountOf(store.sizeBytes));
    const stopMs = performance.now() + EXTENTS_TIME_MAX_MS;
    const end = Math.min(cells.end * BLOCK_SIZE_BYTES, store.sizeBytes);
    try {
      for (let at = cells.first * BLOCK_SIZE_BYTES; at < end; at += EXTENTS_WINDOW_BYTES) {
        const extents = await store.extents(at, Math.min(EXTENTS_WINDOW_BYTES, end - at));
        if (extents === undefined || performance.now() > stopMs) return undefined;
        for (const { offset, length, zero } of extents) {
          if (zero) continue;
          const first = Math.floor(offset / BLOCK_SIZE_BYTES);
          blocks.addRange(first, blockCountOf(offset + length) - first);
        }
        await setImmediate();
        onTurn();
      }
      return blocks;
    } finally {
      await store.close();
    }
  }

  #refuseFrozen({ id, name }: DomainRecord): void {
    const { migrations } = this.#deps;
    const phases = [migrations.summary(id)?.phase, migrations.incoming(id)?.phase];
    if (phases.some((phase) => phase !== undefined && FROZEN.has(phase)))
      throw new NodeError("DOMAIN_FROZEN", { domain: name });
  }
}

/** The phases of a migration, at its source and at its destination, in which the guest is frozen. */
const FROZEN: ReadonlySet<string> = new Set([
  ...["freezing", "preparing", "handing-over"],
  ...["prepared", "resuming"],
]);

/** Divides the requested part of a disk into cells of whole blocks. */
function cellsOf(sizeBytes: number, { cells, from = 0, to = sizeBytes }: VbdPart): Cells {
  const blockCount = blockCountOf(sizeBytes);
  const first = Math.min(Math.floor(from / BLOCK_SIZE_BYTES), blockCount - 1);
  const end = Math.max(first + 1, Math.min(blockCountOf(to), blockCount));
  return { first, end, cellBlocks: Math.ceil((end - first) / cells) };
}

function joinOldest(
  layers: readonly Layer[],
  rows: readonly MapRow[],
): (Omit<Layer, "chunks"> & { counts: MapRow })[] {
  const all = layers.map(({ chunks: _chunks, ...layer }, index) => ({ ...layer, counts: rows[index]! }));
  const [kept, joined] = [all.slice(0, ROWS_MAX - 1), all.slice(ROWS_MAX - 1)];
  const newest = joined[0];
  if (newest === undefined) return kept;
  const counts = newest.counts.map((_, cell) => joined.reduce((sum, row) => sum + row.counts[cell]!, 0));
  return [...kept, { ...newest, first: joined.at(-1)!.first, counts }];
}

/**
 * Turns the counts into one byte per cell: 0 for no block, 255 for all blocks, and a logarithmic scale between them, so
 * that a single block in a large cell is still visible.
 */
function drawn(counts: MapRow, cells: Cells): VbdCells {
  const encoded = new Uint8Array(cellCountOf(cells));
  let blocks = 0;
  for (const [cell, count] of counts.entries()) {
    blocks += count;
    const size = Math.min(cells.cellBlocks, cells.end - cells.first - cell * cells.cellBlocks);
    if (count === size) encoded[cell] = 255;
    else if (count > 0)
      encoded[cell] = 1 + Math.min(253, Math.floor((254 * Math.log(count)) / Math.log(size)));
  }
  return { bytes: blocks * BLOCK_SIZE_BYTES, cells: encoded };
}
