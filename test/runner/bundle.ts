/**
 * Bundles the program once before the tests, and has them start that bundle. A daemon then needs a third of the processor
 * time for its start, and it is the program that users install. The bundle is new in each run, so it is never outdated.
 */

import { chmodSync, mkdirSync, mkdtempSync, rmSync } from "node:fs";
import { join } from "node:path";
import { buildPackage } from "../../testnet/harness/executable.ts";

const ROOT = join(import.meta.dirname, "..", "..");

export async function setup(): Promise<() => void> {
  mkdirSync(join(ROOT, ".cache"), { recursive: true });
  const folder = mkdtempSync(join(ROOT, ".cache", "bundle-"));
  // Some tests run the program as another user.
  chmodSync(folder, 0o755);
  await buildPackage(ROOT, folder);
  process.env.SOJOURN_BUNDLE = folder;
  // For the workers, and the test guests that they start from the sources. Each test's guest would fill a cache of its own.
  process.env.NODE_COMPILE_CACHE = join(folder, "compiled");
  return () => rmSync(folder, { recursive: true, force: true });
}
