import { expect, it } from "vitest";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { SpaceWaitingStore } from "../../../storage/blocks/space-waiting-store.ts";
import { NBD_CMD } from "../../../storage/nbd/constants.ts";
import { ThinBlockStore } from "../blocks/thin-block-store.ts";
import { exportOf, raw, rawConnected, SIZE_BYTES, serve, simpleReply } from "./fixtures.ts";

const { WRITE, FLUSH } = NBD_CMD;

it("while writes wait for space, the NBD server answers other requests, and later writes the original data", async () => {
  const disk = new ThinBlockStore({ sizeBytes: SIZE_BYTES });
  const { address } = await serve([exportOf(new SpaceWaitingStore(disk))]);
  const client = await rawConnected(address);
  disk.isFull = true;
  const length = BLOCK_SIZE_BYTES;
  // The data of the first write is in the receive buffer. The server has to copy it, because the next requests use
  // the same buffer.
  for (const cookie of [1, 2, 3]) {
    client.send(raw(WRITE, { cookie, offset: cookie * length, length }), Buffer.alloc(length, cookie));
    client.send(raw(FLUSH, { cookie: 10 + cookie }));
    expect(await client.take(16)).toEqual(simpleReply(10 + cookie));
  }
  disk.isFull = false;
  for (const cookie of [1, 2, 3]) expect(await client.take(16)).toEqual(simpleReply(cookie));
  const found = new Uint8Array(4 * length);
  await disk.read(0, found);
  expect([0, 1, 2, 3].map((block) => found[block * length + 7])).toEqual([0, 1, 2, 3]);
});

it("if the store closes while a write waits for space, the NBD server closes the connection without an answer", async () => {
  const disk = new ThinBlockStore({ sizeBytes: SIZE_BYTES });
  const store = new SpaceWaitingStore(disk);
  const { address, exports } = await serve([exportOf(store)]);
  const client = await rawConnected(address);
  disk.isFull = true;
  client.send(raw(WRITE, { cookie: 1, length: 1 }), "aa", raw(FLUSH, { cookie: 2 }));
  expect(await client.take(16)).toEqual(simpleReply(2));
  store.refuseWaiting();
  expect(await client.closed()).toEqual(Buffer.alloc(0));
  await exports.remove("disk");
});
