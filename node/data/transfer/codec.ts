/** The wire format's encoder and decoder, with Node's CRC-32. Migration and replication both use it. */

import { crc32 } from "node:zlib";
import { createCodec } from "../../../protocol/wire.ts";

export const codec = createCodec({ crc32: (bytes, seed) => crc32(bytes, seed) });
