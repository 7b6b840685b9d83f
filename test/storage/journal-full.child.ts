/** Fills the journal in the folder given as its first argument until a write fails, and prints the error's kind. */

import { isDiskFull } from "../../storage/errors.ts";
import { LevelStore } from "../../storage/metadata/level-store.ts";
import type { MetadataError } from "../../storage/metadata/metadata-errors.ts";

const store = await LevelStore.open(process.argv[2]!);
try {
  for (let record = 0; record < 100; record++) {
    await store.write([{ type: "put", key: `record ${record}`, value: new Uint8Array(65_536) }], {
      sync: true,
    });
  }
} catch (error) {
  console.log((error as MetadataError).code, isDiskFull(error));
}
