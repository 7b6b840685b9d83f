/** JSON objects with a checksum, for files in which a flipped bit would lead to wrong data. */

import { crc32 } from "node:zlib";

/** Adds the field `crc32`: that of the object's text without this field. */
export function checkedJson(value: object): string {
  return JSON.stringify({ ...value, crc32: crc32(JSON.stringify(value)) });
}

/** Throws if the text is damaged. Accepts one without a checksum, as earlier releases write it. */
export function parseCheckedJson(text: string): unknown {
  const { crc32: sum, ...value } = JSON.parse(text) as { crc32?: number };
  if (sum !== undefined && sum !== crc32(JSON.stringify(value)))
    throw new Error("it differs from its checksum");
  return value;
}
