/** Makes the beginning of a stream like that of QEMU's `migrate`, with pages that the test has made up. */

const PAGE_BYTES = 4096;
const BLOCK_NAME = Buffer.from("\x06pc.ram", "latin1");
const RAM_START = Buffer.from("\x01\0\0\0\x02\x03ram\0\0\0\0\0\0\0\x04", "latin1");
const FLAG = { size: 0x04, page: 0x08, sameBlock: 0x20, changes: 0x40 } as const;
const MEMORY_BYTES = 2 ** 33;

/** A `page` that is shorter than a page travels as changes (XBZRLE). */
export function qemuStreamOf(pages: readonly { number: number; page: Buffer }[]): Buffer {
  const records = pages.flatMap(({ number, page }, index) => {
    const isWhole = page.length === PAGE_BYTES;
    const head = number * PAGE_BYTES + (isWhole ? FLAG.page : FLAG.changes);
    const body = isWhole ? [page] : [Buffer.of(1, page.length >> 8, page.length), page];
    return index === 0 ? [wordOf(head), BLOCK_NAME, ...body] : [wordOf(head + FLAG.sameBlock), ...body];
  });
  const blocks = [wordOf(MEMORY_BYTES + FLAG.size), BLOCK_NAME, wordOf(MEMORY_BYTES)];
  return Buffer.concat([RAM_START, ...blocks, ...records]);
}

function wordOf(value: number): Buffer {
  const word = Buffer.alloc(8);
  word.writeBigUInt64BE(BigInt(value));
  return word;
}
