/** Tests which paths count as present. */

import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { presentAmong } from "../../../storage/files/hanging-disks.ts";

const NOBODY = 65_534;

test.skipIf(process.getuid!() !== 0)(
  "a deleted file is gone, but one that this user may not see is not",
  async () => {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-present-"));
    onTestFinished(() => rmSync(folder, { recursive: true }));
    const [kept, deleted] = [join(folder, "kept"), join(folder, "deleted")];
    writeFileSync(kept, "");
    expect(await presentAmong([kept, deleted])).toEqual([kept]);
    process.seteuid!(NOBODY);
    expect(await presentAmong([kept]).finally(() => process.seteuid!(0))).toEqual([kept]);
  },
);
