import { PassThrough } from "node:stream";
import { expect, test } from "vitest";
import { HeldStream } from "../../../node/api/consoles/held-stream.ts";

const { signal } = new AbortController();

test("a read that is repeated returns the same bytes, and the end comes after the last", async () => {
  const output = new PassThrough();
  const stream = new HeldStream(output);
  const first = stream.read(0, signal);
  output.end("login: ");
  expect(String(await first)).toBe("login: ");
  expect(String(await stream.read(0, signal))).toBe("login: ");
  expect(await stream.read(7, signal)).toBeUndefined();
  await stream.readToEnd;
});

test("keys that arrive twice are typed once", async () => {
  const input = new PassThrough();
  const stream = new HeldStream(new PassThrough(), input);
  for (const [offset, keys] of [
    [0, "ls"],
    [0, "ls"],
    [2, "\n"],
    [0, "ls"],
  ] as const)
    await stream.write(offset, Buffer.from(keys));
  expect(String(input.read())).toBe("ls\n");
});

test("a source waits for a reader that does not read", async () => {
  const output = new PassThrough();
  const stream = new HeldStream(output);
  output.write(Buffer.alloc(1 << 20));
  expect(await stream.read(0, signal)).toHaveLength(64 << 10);
  expect(output.isPaused()).toBe(true);
});
