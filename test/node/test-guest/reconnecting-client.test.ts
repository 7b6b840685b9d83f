import { join } from "node:path";
import { expect, it, onTestFinished } from "vitest";
import {
  type NbdClientState,
  type NbdStateChange,
  ReconnectingNbdClient,
  type ReconnectingOptions,
} from "../../../node/test-guest/reconnecting-client.ts";
import { StorageError } from "../../../storage/errors.ts";
import { ExportRegistry } from "../../../storage/nbd/export-registry.ts";
import { type NbdAddress, NbdServer } from "../../../storage/nbd/server.ts";
import { pattern } from "../../contract/block-store.contract.ts";
import { MemoryBlockStore } from "../../storage/blocks/memory-block-store.ts";
import { ErrorBlockStore } from "../../storage/nbd/error-block-store.ts";
import { exportOf, GatedStore, serve, temporaryDirectory } from "../../storage/nbd/fixtures.ts";

type Watched = {
  client: ReconnectingNbdClient;
  changes: NbdStateChange[];
  until(state: NbdClientState, code?: string): Promise<void>;
};

function watched(address: NbdAddress, options: Partial<ReconnectingOptions> = {}): Watched {
  const changes: NbdStateChange[] = [];
  let wake = (): void => {};
  const onStateChange = (change: NbdStateChange): void => {
    changes.push(change);
    wake();
  };
  const client = new ReconnectingNbdClient(address, {
    exportName: "disk",
    backOffMs: 1,
    backOffMsMax: 5,
    onStateChange,
    ...options,
  });
  onTestFinished(() => client.close());
  const seen = (state: NbdClientState, code?: string): boolean =>
    changes.some((change) => change.state === state && (code === undefined || change.error?.code === code));
  const until = async (state: NbdClientState, code?: string): Promise<void> => {
    while (!seen(state, code)) {
      await new Promise<void>((resolve) => {
        wake = resolve;
      });
    }
    changes.length = 0;
  };
  return { client, changes, until };
}

async function startServer(address: NbdAddress, store: GatedStore): Promise<NbdServer> {
  const exports = new ExportRegistry();
  exports.add(exportOf(store));
  const server = new NbdServer({ exports });
  await server.listen(address);
  onTestFinished(() => server.stop());
  return server;
}

it("the NBD client's requests wait until the server listens, and are then sent", async () => {
  const address = { unixPath: join(await temporaryDirectory(), "late.sock") };
  const { client, until } = watched(address);
  const data = pattern(4096, 1);
  const done = Promise.all([client.write(0, data), client.read(0, 4096)]);
  await until("connecting", "NBD_CONNECTION_LOST");
  await startServer(address, new GatedStore({ sizeBytes: 1 << 20 }));
  expect(Buffer.compare((await done)[1], data)).toBe(0);
});

it("after the NBD server died, its successor gets all unanswered requests, in order, and no others", async () => {
  const address = { unixPath: join(await temporaryDirectory(), "dies.sock") };
  const first = new GatedStore({ sizeBytes: 1 << 20 });
  first.gated = () => true;
  const dying = await startServer(address, first);
  const { client, until } = watched(address);
  await until("connected");
  const answered = client.read(8192, 1);
  await first.untilWaiting(1);
  first.release();
  await answered;
  const requests = [
    client.read(0, 512),
    client.write(512, pattern(512, 1)),
    client.trim(4096, 4096),
    client.flush(),
  ];
  await first.untilWaiting(2);
  const stopped = dying.stop();
  await until("connecting", "NBD_CONNECTION_LOST");
  first.release();
  await stopped;
  const second = new GatedStore({ sizeBytes: 1 << 20 });
  await startServer(address, second);
  await Promise.all(requests);
  expect(second.calls).toEqual(["read 0+512", "write 512+512", "trim 4096+4096", "flush"]);
  expect(client.unanswered).toEqual([]);
});

it("if the NBD export is removed, requests wait until an export of that name is added again", async () => {
  const store = new GatedStore({ sizeBytes: 1 << 20 });
  const { address, exports } = await serve([exportOf(store)]);
  const { client, until } = watched(address);
  await until("connected");
  await exports.remove("disk");
  const read = client.read(0, 4096);
  await until("connecting", "NBD_EXPORT_UNKNOWN");
  exports.add(exportOf(store));
  expect(await read).toHaveLength(4096);
});

it("if the NBD server refuses writes because its store is fenced, the client repeats them until they succeed", async () => {
  const memory = new MemoryBlockStore({ sizeBytes: 1 << 20 });
  const failure = () => new StorageError({ code: "STORAGE_FENCED", operation: "write" });
  const fenced = new ErrorBlockStore(memory, { seed: 1, rates: { write: 1 }, failure });
  const { address, exports } = await serve([exportOf(fenced)]);
  const { client, until } = watched(address);
  await until("connected");
  const written = client.write(0, pattern(4096, 1));
  await until("connecting", "NBD_REPLY_ERROR");
  await until("connecting", "NBD_REPLY_ERROR");
  await exports.remove("disk");
  exports.add(exportOf(memory));
  await written;
  const read = new Uint8Array(4096);
  memory.read(0, read);
  expect(Buffer.compare(read, pattern(4096, 1))).toBe(0);
});

it("any other error of the NBD server is returned to the caller, and the client stays connected", async () => {
  const memory = new MemoryBlockStore({ sizeBytes: 1 << 20 });
  const failing = new ErrorBlockStore(memory, { seed: 1, rates: { read: 1 } });
  const { address } = await serve([exportOf(failing)]);
  const { client, changes } = watched(address);
  await expect(client.read(0, 4096)).rejects.toMatchObject({ code: "NBD_REPLY_ERROR", detail: { errno: 5 } });
  await client.write(0, pattern(4096, 1));
  expect(changes.map(({ state }) => state)).toEqual(["connected"]);
});

it("the NBD client sends no request to an export of another size", async () => {
  const small = new GatedStore({ sizeBytes: 1 << 20 });
  const { address, exports } = await serve([exportOf(small)]);
  const { client, until } = watched(address, { sizeBytes: 2 << 20 });
  const read = client.read(0, 512);
  await until("connecting", "NBD_SIZE_CHANGED");
  expect(small.calls).toEqual([]);
  await exports.remove("disk");
  exports.add(exportOf(new GatedStore({ sizeBytes: 2 << 20 })));
  expect(await read).toHaveLength(512);
});

it("quiescing the NBD client waits for answers to sent requests, and holds later requests until resume", async () => {
  const store = new GatedStore({ sizeBytes: 1 << 20 });
  store.gated = (operation) => operation === "read";
  const { address } = await serve([exportOf(store)]);
  const { client, until } = watched(address);
  await until("connected");
  const read = client.read(0, 512);
  await store.untilWaiting(1);
  const quiescing = client.quiesce();
  const flushed = client.flush();
  store.release();
  expect(await quiescing).toMatchObject([{ command: 3 }]);
  expect(await read).toHaveLength(512);
  expect(client.state).toBe("quiesced");
  expect(store.calls).toEqual(["read 0+512"]);
  client.resume();
  await flushed;
  expect(store.calls).toEqual(["read 0+512", "flush"]);
});

it("quiescing the NBD client with an aborted signal closes the connection and returns the unanswered requests", async () => {
  const store = new GatedStore({ sizeBytes: 1 << 20 });
  store.gated = () => true;
  const { address } = await serve([exportOf(store)]);
  const { client, until } = watched(address);
  await until("connected");
  const data = pattern(512, 1);
  const requests = [client.write(0, data).catch((error) => error), client.flush().catch((error) => error)];
  await store.untilWaiting(1);
  const unanswered = await client.quiesce({ signal: AbortSignal.abort() });
  expect(unanswered).toMatchObject([{ command: 1, offset: 0, length: 512, data }, { command: 3 }]);
  await client.close();
  for (const request of requests) expect(await request).toMatchObject({ code: "NBD_CLOSED" });
  store.gated = () => false;
  store.release();
});

it("an NBD client can be closed while it is connecting, and all its requests then fail", async () => {
  const address = { unixPath: join(await temporaryDirectory(), "never.sock") };
  const { client, until } = watched(address);
  const read = client.read(0, 1).catch((error) => error);
  await until("connecting", "NBD_CONNECTION_LOST");
  await client.close();
  expect(await read).toMatchObject({ code: "NBD_CLOSED" });
  await expect(client.flush()).rejects.toMatchObject({ code: "NBD_CLOSED" });
  await expect(client.ready()).rejects.toMatchObject({ code: "NBD_CLOSED" });
});

it("quiescing the NBD client completes even if the export is suspended", async () => {
  const store = new GatedStore({ sizeBytes: 1 << 20 });
  const { address, exports } = await serve([exportOf(store)]);
  const { client, until } = watched(address);
  await until("connected");
  await exports.suspend("disk");
  expect(await client.quiesce()).toEqual([]);
});
