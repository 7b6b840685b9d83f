/** Tests that the end of a memory stream waits for `ended`, and that the stream's length is right nevertheless. */

import { PassThrough } from "node:stream";
import { setImmediate } from "node:timers/promises";
import { expect, test } from "vitest";
import { HeldTail } from "../../../../../../node/data/migration/source/memory/held-tail.ts";
import type { OutgoingMemory } from "../../../../../../node/hypervisors/hypervisor.ts";
import { frameHead } from "../../../../../../node/hypervisors/stream-frames.ts";

const data = (text: string): Buffer => Buffer.concat([frameHead("data", text.length), Buffer.from(text)]);
const [WHOLE, AGAIN] = [frameHead("whole"), frameHead("again")];

/** `give` makes the hypervisor produce frames, and returns those that were passed on since the last call. */
function stage(): {
  tail: HeldTail;
  give(...frames: Buffer[]): Promise<Uint8Array[]>;
  passedBytes(): number;
} {
  const stream = new PassThrough({ objectMode: true });
  const counts = { given: 0, passed: 0 };
  const nothing = async (): Promise<void> => undefined;
  const memory: OutgoingMemory = {
    stream,
    onPass: nothing,
    freeze: nothing,
    thaw: nothing,
    cancel: nothing,
    ended: async () => counts.given,
  };
  const tail = new HeldTail(memory);
  const passed: Uint8Array[] = [];
  void (async () => {
    for await (const frame of tail.stream) {
      passed.push(frame);
      counts.passed += frame.length;
    }
  })();
  const give = async (...frames: Buffer[]): Promise<Uint8Array[]> => {
    for (const frame of frames) {
      counts.given += frame.length;
      stream.write(frame);
    }
    await setImmediate();
    return passed.splice(0);
  };
  return { tail, give, passedBytes: () => counts.passed };
}

test("the last frame waits for `ended`, also after a thaw", async () => {
  const { tail, give, passedBytes } = stage();
  expect(await give(data("a"), data("b"), WHOLE)).toEqual([data("a")]);
  await tail.closed();
  expect(await give()).toEqual([]);
  const length = await tail.ended();
  expect(await give()).toEqual([data("b"), WHOLE]);
  expect(length).toBe(passedBytes());
  await tail.thaw();
  expect(await give(AGAIN, data("c"), WHOLE)).toEqual([AGAIN]);
});

test("a stream that begins again never gets its end, and the length leaves that out", async () => {
  const { tail, give, passedBytes } = stage();
  expect(await give(data("a"), data("b"), WHOLE, AGAIN, data("c"), WHOLE)).toEqual([data("a"), AGAIN]);
  const length = await tail.ended();
  expect(await give()).toEqual([data("c"), WHOLE]);
  expect(length).toBe(passedBytes());
});
