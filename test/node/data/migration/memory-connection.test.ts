import { expect, it } from "vitest";
import type { DestinationLink } from "../../../../node/data/migration/source/destination-link.ts";
import { MemoryDial } from "../../../../node/data/migration/source/memory/memory-connection.ts";
import { MemoryCopy } from "../../../../node/data/migration/source/memory/memory-copy.ts";
import type { SourceRun } from "../../../../node/data/migration/source/source-deps.ts";
import type { Connection } from "../../../../node/transport/network.ts";
import type { SourceState } from "../../../../protocol/source.ts";
import { MemoryHub } from "../../transport/memory-network.ts";

async function dialOf(): Promise<{ dial: MemoryDial; dialled: Connection[] }> {
  const hub = new MemoryHub();
  const [a, b] = [hub.join("a"), hub.join("b")];
  await a.start();
  await b.start();
  const dialled: Connection[] = [];
  const dial = new MemoryDial(async () => {
    const connection = await a.dial(b.addresses()[0]!);
    dialled.push(connection);
    return connection;
  });
  return { dial, dialled };
}

it("gives the connection that was made ahead, once", async () => {
  const { dial, dialled } = await dialOf();
  dial.begin();
  const first = await dial.take();
  expect(dialled).toEqual([first]);
  expect(await dial.take()).not.toBe(first);
  expect(dialled).toHaveLength(2);
});

it("does not connect twice while the first connection is there", async () => {
  const { dial, dialled } = await dialOf();
  dial.begin();
  await expect.poll(() => dialled.length).toBe(1);
  dial.begin();
  expect(await dial.take()).toBe(dialled[0]);
  expect(dialled).toHaveLength(1);
});

it("the source connects for the memory while it still copies the disk", async () => {
  const hub = new MemoryHub();
  const [a, b] = [hub.join("a"), hub.join("b")];
  await a.start();
  await b.start();
  const run = {
    options: { address: async () => b.addresses()[0]!, freezeTimeoutMs: 1000 },
    deps: { network: a },
    stopping: new AbortController().signal,
  };
  const memory = new MemoryCopy(run as unknown as SourceRun, {} as DestinationLink);
  memory.observe({ phase: "pre-copy" } as SourceState);
  await expect.poll(() => b.connections()).toHaveLength(1);
  await memory.disconnect();
  await expect.poll(() => b.connections()).toHaveLength(0);
});

it("makes another connection if the first one was lost meanwhile", async () => {
  const { dial, dialled } = await dialOf();
  dial.begin();
  await expect.poll(() => dialled.length).toBe(1);
  await dialled[0]!.close();
  expect(await dial.take()).toBe(dialled[1]);
});

it("closes a connection that is not needed any more when it is made", async () => {
  const { dial, dialled } = await dialOf();
  const taken = dial.take();
  dial.drop();
  expect(await taken).toBeUndefined();
  await expect(dialled[0]!.open("/any")).rejects.toThrow();
});

it("closes a connection that is not needed", async () => {
  const { dial, dialled } = await dialOf();
  dial.begin();
  await expect.poll(() => dialled.length).toBe(1);
  const closed = new Promise((resolve) => dialled[0]!.onClose(resolve));
  dial.drop();
  await closed;
});
