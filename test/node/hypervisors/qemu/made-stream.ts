/** Makes the beginning of a stream like that of QEMU's `migrate`, with pages that the test has made up. */

const PAGE_BYTES = 4096;
const BLOCK_NAME = Buffer.from("\x06pc.ram", "latin1");
const RAM_START = Buffer.from("\x01\0\0\0\x02\x03ram\0\0\0\0\0\0\0\x04", "latin1");
const FLAG = { size: 0x04, page: 0x08, sameBlock: 0x20 } as const;
const MEMORY_BYTES = 2 ** 33;

export function qemuStreamOf(pages: readonly { number: number; page: Buffer }[]): Buffer {
  const records = pages.flatMap(({ number, page }, index) => {
    const head = number * PAGE_BYTES + FLAG.page;
    return index === 0 ? [wordOf(head), BLOCK_NAME, page] : [wordOf(head + FLAG.sameBlock), page];
  });
  const blocks = [wordOf(MEMORY_BYTES + FLAG.size), BLOCK_NAME, wordOf(MEMORY_BYTES)];
  return Buffer.concat([RAM_START, ...blocks, ...records]);
}

function wordOf(value: number): Buffer {
  const word = Buffer.alloc(8);
  word.writeBigUInt64BE(BigInt(value));
  return word;
}
