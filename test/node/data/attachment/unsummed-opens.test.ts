/** A replica is written through `openSummed`, and read through `PinnedPoint.open`. This lists all other ways to a disk. */

import { join } from "node:path";
import { expect, test } from "vitest";
import { sources } from "../../../sources.ts";

const WITHOUT_SUMS: Record<string, readonly string[]> = {
  "they add the sums": [
    "attachment/copy-attachment",
    "replicas/point-pins",
    "migration/destination/incoming-domain",
  ],
  "their callers keep the sums": ["attachment/copy-file", "../formats/backup/image-blocks"],
  "a mend writes only bytes that match": ["check/own-writes"],
  "they hand on no contents": ["plan/vbd-maps", "plan/vbd-plans"],
  "a live disk, whose dirty log masks its sums": [
    "attachment/native-vbds",
    "attachment/nbd-attachment",
    "domains/disks/resting-domain",
    "migration/source/outgoing-migration",
    "restore/fetch-disks",
    "restore/pending-restores",
    "restore/switch-disks",
    "snapshot/disks",
  ],
};

test("the data process opens a disk without its sums only for a listed reason", () => {
  const allowed = Object.values(WITHOUT_SUMS).flatMap((names) =>
    names.map((name) => join("node/data", `${name}.ts`)),
  );
  const opening = sources()
    .filter(
      ({ path, text }) =>
        /^node\/(?:data|formats)\//.test(path) &&
        /(?:open(?:Copy|Writable|Ungated)|(?:CopyAttachment|Store)\.(?:open|overwriting))\(/.test(text),
    )
    .map(({ path }) => path);
  expect(opening).toContain("node/data/replicas/point-pins.ts");
  expect(opening.filter((path) => !allowed.includes(path))).toEqual([]);
});
