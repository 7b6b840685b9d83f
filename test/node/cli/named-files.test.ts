/** Commands that read a small file refuse a disk image or an endless device in its place. */

import { mkdtempSync, rmSync, symlinkSync, truncateSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, expect, test } from "vitest";
import { readSmallFile } from "../../../node/system/handed-text.ts";
import { runSojourn } from "./run-sojourn.ts";

const folder = mkdtempSync(join(tmpdir(), "sojourn-named-"));
const image = join(folder, "disk.raw");
writeFileSync(image, "");
truncateSync(image, 3 * 2 ** 30);
symlinkSync(image, join(folder, "config.json"));
afterAll(() => rmSync(folder, { recursive: true }));

test.each([
  ["create", "--from-xl", image],
  ["create", "web", "--hypervisor", "wasm", "--memory", "4MiB", "--disk", "root=8MiB", "--config", image],
  ["history", "--chain", "/dev/zero"],
  ["join", image, "--data-dir", join(folder, "new")],
  ["up", "--data-dir", folder],
])("%s %s says that the file is too large", async (...args) => {
  const { code, stderr } = await runSojourn(args, { socketPath: join(folder, "none.sock") });
  expect(stderr).toContain("too large for a file of this kind");
  expect(stderr).not.toContain("INTERNAL");
  expect(code).not.toBe(0);
});

test("a file of just the allowed size is read whole", () => {
  const [path, bytes] = [join(folder, "text"), Buffer.alloc(100_000, "abc")];
  writeFileSync(path, bytes);
  expect(readSmallFile(path, bytes.length).equals(bytes)).toBe(true);
  expect(() => readSmallFile(path, bytes.length - 1)).toThrow("too large");
});
