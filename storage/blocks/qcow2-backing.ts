/**
 * Reads and rewrites the name and the format of a qcow2 image's backing file. Both lie in the image's first cluster:
 *
 *     | header | extensions, the format among them | end of extensions | name |
 */

import { formatOfLayerName } from "../../protocol/layers.ts";

/** A backing layer's name must lie within this many bytes, so that the disk's first block alone determines it. */
export const BACKING_BYTES = 4096;

const V2_HEADER_BYTES = 72;
const EXTENSION_FORMAT = 0xe2792aca;

/** `format`: undefined if the image states none, or several. */
export type Backing = { name: string; format: string | undefined };

type Extension = { type: number; data: Buffer };

/** Parses the backing file from an image's first bytes; undefined if it has none. */
export function backingIn(head: Buffer): Backing | undefined {
  const { start, end } = nameRange(head);
  if (start === 0) return undefined;
  const formats = extensionsIn(head, start).filter(({ type }) => type === EXTENSION_FORMAT);
  const format = formats.length === 1 ? formats[0]!.data.toString("latin1") : undefined;
  return { name: head.subarray(start, end).toString("utf8"), format };
}

/**
 * Returns the name of the image's backing file if that is a layer; else undefined. The image must state the layer's
 * format, because QEMU and libvirt would otherwise guess it from the contents.
 */
export function layerIn(head: Buffer): string | undefined {
  const backing = nameRange(head).end <= BACKING_BYTES ? backingIn(head) : undefined;
  if (backing?.format === undefined) return undefined;
  return formatOfLayerName(backing.name) === backing.format ? backing.name : undefined;
}

/**
 * Returns the image's first `BACKING_BYTES`, with its backing file changed to `layer`; undefined if the name does not
 * fit. Deterministic, so every host gets the same bytes.
 */
export function withLayerIn(head: Buffer, layer: string): Buffer | undefined {
  const { start, end } = nameRange(head);
  const others = extensionsIn(head, start).filter(({ type }) => type !== EXTENSION_FORMAT);
  const format = { type: EXTENSION_FORMAT, data: Buffer.from(formatOfLayerName(layer)!) };
  const last = { type: 0, data: Buffer.alloc(0) };
  const beforeName = Buffer.concat([
    head.subarray(0, headerBytesOf(head)),
    ...[format, ...others, last].map(encoded),
  ]);
  const roomBytes = Math.min(BACKING_BYTES, 2 ** head.readUInt32BE(20));
  if (end > roomBytes || beforeName.length + layer.length > roomBytes) return undefined;
  const changed = Buffer.from(head.subarray(0, BACKING_BYTES)).fill(0, 0, roomBytes);
  beforeName.copy(changed);
  changed.write(layer, beforeName.length);
  changed.writeBigUInt64BE(BigInt(beforeName.length), 8);
  changed.writeUInt32BE(layer.length, 16);
  return changed;
}

function nameRange(head: Buffer): { start: number; end: number } {
  const start = Number(head.readBigUInt64BE(8));
  return { start, end: start + head.readUInt32BE(16) };
}

function headerBytesOf(head: Buffer): number {
  return head.readUInt32BE(4) === 2 ? V2_HEADER_BYTES : head.readUInt32BE(100);
}

/** Returns the header's extensions. Like QEMU, stops at the backing file's name at the latest. */
function extensionsIn(head: Buffer, nameStart: number): Extension[] {
  const extensions: Extension[] = [];
  const end = Math.min(nameStart, head.length);
  for (let at = headerBytesOf(head); at + 8 <= end; ) {
    const [type, length] = [head.readUInt32BE(at), head.readUInt32BE(at + 4)];
    if (type === 0 || at + 8 + length > end) break;
    extensions.push({ type, data: head.subarray(at + 8, at + 8 + length) });
    at += 8 + padded(length);
  }
  return extensions;
}

function encoded({ type, data }: Extension): Buffer {
  const bytes = Buffer.alloc(8 + padded(data.length));
  bytes.writeUInt32BE(type, 0);
  bytes.writeUInt32BE(data.length, 4);
  data.copy(bytes, 8);
  return bytes;
}

function padded(length: number): number {
  return Math.ceil(length / 8) * 8;
}
