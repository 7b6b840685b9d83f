/** Reads the id that `mkfs`, `pvcreate` or a partitioning tool has written at the start of a disk. */

/** The labels lie within this many bytes. */
export const LABEL_BYTES = 68 << 10;

/** Each format has its `magic` at byte `at`, and its id between the bytes `id`. */
const FORMATS: readonly { name: string; magic: string; at: number; id: [number, number] }[] = [
  { name: "GPT", magic: "EFI PART", at: 512, id: [568, 584] },
  { name: "GPT", magic: "EFI PART", at: 4096, id: [4152, 4168] },
  { name: "LVM", magic: "LABELONE", at: 512, id: [544, 576] },
  { name: "LUKS", magic: "LUKS\xba\xbe", at: 0, id: [168, 208] },
  { name: "XFS", magic: "XFSB", at: 0, id: [32, 48] },
  { name: "NTFS", magic: "NTFS    ", at: 3, id: [72, 80] },
  { name: "swap", magic: "SWAPSPACE2", at: 4086, id: [1036, 1052] },
  { name: "RAID", magic: "\xfc\x4e\x2b\xa9", at: 4096, id: [4112, 4128] },
  { name: "btrfs", magic: "_BHRfS_M", at: 65600, id: [65568, 65584] },
  { name: "ext4", magic: "\x53\xef", at: 1080, id: [1128, 1144] },
  { name: "FAT", magic: "FAT32   ", at: 82, id: [67, 71] },
  { name: "MBR", magic: "\x55\xaa", at: 510, id: [440, 444] },
];

/** Returns the format and id that the disk's first bytes name; undefined if they name none. */
export function volumeLabelIn(head: Uint8Array): string | undefined {
  const bytes = Buffer.from(head.buffer, head.byteOffset, head.length);
  const format = FORMATS.find(({ magic, at }) => bytes.toString("latin1", at, at + magic.length) === magic);
  return format && `${format.name} ${bytes.toString("hex", ...format.id)}`;
}
