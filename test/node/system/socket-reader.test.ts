import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { Socket, type SocketConstructorOpts } from "node:net";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { descriptorCalls } from "../../../node/system/descriptors.ts";
import { plainReaderOf, type Reader, readerOf } from "../../../node/system/socket-reader.ts";

describe.each([
  ["with", readerOf],
  ["without", plainReaderOf],
])("%s the C library", (_how, open) => {
  let reader: Reader;
  let peer: Socket;

  beforeEach(() => {
    const [one, other] = descriptorCalls()!.pair();
    reader = open(new Socket({ fd: one, pauseOnCreate: true } as SocketConstructorOpts));
    peer = new Socket({ fd: other });
  });

  afterEach(() => {
    reader.close();
    peer.destroy();
  });

  it.each([0, 5])("all bytes are read in order, and then the end (gatherMs: %s)", async (gatherMs) => {
    const bytes = randomBytes(2 << 20);
    const room = Buffer.alloc(bytes.length + 1);
    peer.end(bytes);
    let filled = 0;
    for (let length = -1; length !== 0; filled += length)
      length = await reader.read(room.subarray(filled), { gatherMs });
    expect(room.subarray(0, filled).equals(bytes)).toBe(true);
  });

  it("a silence ends a long read that has some bytes", async () => {
    peer.write("few");
    expect(await reader.read(Buffer.alloc(100), { gatherMs: 5 })).toBe(3);
  });

  it.each([0, 5])("closing ends a read, and the peer notices (gatherMs: %s)", async (gatherMs) => {
    const reading = reader.read(Buffer.alloc(4), { gatherMs });
    reader.close();
    await once(peer.resume(), "end");
    expect(await reading).toBe(0);
    expect(await reader.read(Buffer.alloc(4), { gatherMs })).toBe(0);
  });
});
