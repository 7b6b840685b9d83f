import { createHash } from "node:crypto";
import { once } from "node:events";
import { cpSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { pathToFileURL } from "node:url";
import { expect, onTestFinished, test } from "vitest";
import { threadProgram } from "../../../storage/blocks/thread-program.ts";

const built = (name: string): string => join(process.env.SOJOURN_BUNDLE!, "node", name);

test("a thread starts although an update has removed the program's files", async () => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn thread-"));
  cpSync(built("hash-thread.js"), join(folder, "hash-thread.js"));
  const start = threadProgram("hash-thread", pathToFileURL(join(folder, "main.js")).href);
  rmSync(folder, { recursive: true });
  const thread = start({ name: "hash" });
  onTestFinished(async () => void (await thread.terminate()));
  thread.postMessage({ bytes: new Uint8Array() });
  const [{ result }] = await once(thread, "message");
  expect(Buffer.from(result)).toEqual(createHash("sha256").digest());
});

test.for(["hash-thread.js"])("%s imports no other file", (name) => {
  expect(readFileSync(built(name), "utf8")).not.toMatch(/\b(?:from|import)\(?["`]/);
});
