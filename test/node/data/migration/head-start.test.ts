/** The steps of a migration that begin before their turn (PROTOCOL.md §4.2). */

import { expect, it, vi } from "vitest";
import { startHosts } from "../data-hosts.ts";

/** The VM has moved from beta to alpha, and has written 2 MiB there. */
async function start() {
  const { alpha, beta } = await startHosts();
  const id = await beta.create();
  await beta.migrate(id, alpha);
  await alpha.write(id, { block: 0, count: 512, byte: 1 });
  beta.hypervisor.receivesEarly = true;
  return { alpha, beta, id, receivers: vi.spyOn(beta.hypervisor, "migrateIn") };
}

/** Begins the way back, and resolves when the destination's receiver waits beside a pre-copy that hardly moves. */
async function beginSlowly({ alpha, beta, id }: Awaited<ReturnType<typeof start>>) {
  const store = alpha.parts.domains.vbds.attachment(id)!.store(0);
  await store.write(0, crypto.getRandomValues(Buffer.alloc(65_536)));
  const report = alpha.migrate(id, beta, { bandwidthMaxBytesPerSecond: 16_384 });
  report.catch(() => undefined);
  await expect.poll(() => beta.hypervisor.guests.get(id), { timeout: 10_000 }).toBe("incoming");
  expect(alpha.parts.migrations.summary(id)?.phase).toBe("pre-copy");
  return { report };
}

it.each([false, true])("a way back starts its receiver beside pre-copy; it is lost: %s", async (isLost) => {
  const hosts = await start();
  const { alpha, beta, id, receivers } = hosts;
  const { report } = await beginSlowly(hosts);
  if (isLost) beta.hypervisor.guests.delete(id);
  await alpha.service.migrations.limitBandwidth(id, []);
  await report;
  expect([beta.hypervisor.guests.get(id), receivers.mock.calls.length]).toEqual(["running", isLost ? 2 : 1]);
});

it("a cancel ends that receiver, and the next migration waits until the copies are closed", async () => {
  const hosts = await start();
  const { alpha, beta, id } = hosts;
  await beginSlowly(hosts);
  const mayEnd = Promise.withResolvers<void>();
  const ends = vi.spyOn(beta.hypervisor, "destroy");
  ends.mockImplementationOnce(() => mayEnd.promise.then(() => void beta.hypervisor.guests.delete(id)));
  await alpha.service.migrations.cancel(id);
  await expect.poll(() => ends.mock.calls.length, { timeout: 20_000 }).toBe(1);
  const next = alpha.migrate(id, beta);
  await expect.poll(() => alpha.parts.migrations.outgoing(id)?.state).toMatchObject({ link: "negotiating" });
  mayEnd.resolve();
  expect(await next).toMatchObject({ rung: "bitmaps" });
});

it.each([false, true])("a migration takes the connection from its checks; it is lost: %s", async (isLost) => {
  const { alpha, beta, id } = await start();
  await expect.poll(() => alpha.process.network.connections()).toEqual([]);
  const dials = vi.spyOn(alpha.parts.network, "dial");
  await alpha.service.migrations.dialAhead(beta.name);
  await expect.poll(() => dials.mock.settledResults[0]?.type).toBe("fulfilled");
  if (isLost) alpha.cutLinks();
  let count: number | undefined;
  alpha.process.steps.on = (step) => {
    if (step === "source-precopy") count ??= dials.mock.calls.length;
    return undefined;
  };
  await alpha.migrate(id, beta);
  expect(count).toBe(isLost ? 2 : 1);
});

it("a connection that no migration takes is closed", async () => {
  const { alpha, beta } = await startHosts();
  await alpha.service.migrations.dialAhead(beta.name);
  const count = (): number => alpha.process.network.connections().length;
  await expect.poll(count).toBe(1);
  await expect.poll(count, { timeout: 20_000 }).toBe(0);
});
