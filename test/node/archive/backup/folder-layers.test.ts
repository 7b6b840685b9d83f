import { existsSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, it, onTestFinished } from "vitest";
import { dropLayers } from "../../../../node/archive/backup/folder-layers.ts";
import { layerName, withLayers } from "../../../../protocol/layers.ts";

const OLD = { file: "vmlinuz", sha256: "a".repeat(64), sizeBytes: 1, format: "raw" } as const;
const NEW = { ...OLD, sha256: "b".repeat(64) };
const CONFIG = '{"kernel":"vmlinuz"}';

it.each([
  ["stays if the host has lost the file", CONFIG, true],
  ["goes if the file has new contents", withLayers(CONFIG, [NEW]), false],
  ["goes if the VM no longer has the file", '{"kernel":"vmlinuz-2"}', false],
])("the backup of a kernel %s", async (_, config, stays) => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-layers-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  const path = join(folder, layerName(OLD));
  writeFileSync(path, "k");
  const notes = await dropLayers(folder, {
    former: [{ config: withLayers(CONFIG, [OLD]) }],
    older: [],
    present: { config },
  });
  expect(existsSync(path)).toBe(stays);
  expect(notes).toEqual(stays ? [expect.stringContaining(path)] : []);
});
