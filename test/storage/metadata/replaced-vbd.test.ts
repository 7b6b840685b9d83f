/** Tests how a closed disk is found to be replaced. */

import { mkdtempSync, rmSync, utimesSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { fingerprint } from "../../../storage/files/file-identity.ts";
import { isReplaced } from "../../../storage/metadata/replaced-vbd.ts";

test.each([
  ["an older file is a restored copy", 900, true],
  ["a time that an archive has rounded is harmless", 1000, false],
  ["a newer time is harmless", 2000, false],
])("with equal samples, %s", async (_, seconds, expected) => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-replaced-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  const path = join(folder, "disk");
  writeFileSync(path, Buffer.alloc(8192, 1));
  utimesSync(path, 1000.5, 1000.5);
  const identity = await fingerprint(path, { seed: "1" });
  utimesSync(path, seconds, seconds);
  expect(await isReplaced({ path, identity } as never)).toBe(expected);
});
