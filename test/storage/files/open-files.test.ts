import { setImmediate } from "node:timers/promises";
import { expect, test } from "vitest";
import { filesOpenForWriting } from "../../../storage/files/open-files.ts";

test("calls share a scan, but never one that has begun before them", async () => {
  const running = filesOpenForWriting();
  await setImmediate();
  const [first, second, third] = await Promise.all([running, filesOpenForWriting(), filesOpenForWriting()]);
  expect(second).not.toBe(first);
  expect(third).toBe(second);
});
