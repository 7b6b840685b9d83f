/** JSON objects with a checksum, for files in which a flipped bit would lead to wrong data. */

import { crc32 } from "node:zlib";

/** Serializes the object and adds a field `crc32`, the checksum of the JSON without that field. */
export function checkedJson(value: object): string {
  return JSON.stringify({ ...value, crc32: crc32(JSON.stringify(value)) });
}

/** Parses the JSON, and throws if it is damaged. Accepts JSON without a checksum, as earlier releases wrote it. */
export function parseCheckedJson(text: string): unknown {
  const { crc32: sum, ...value } = JSON.parse(text) as { crc32?: number };
  if (sum !== undefined && sum !== crc32(JSON.stringify(value)))
    throw new Error("the content differs from its checksum");
  return value;
}
