/** Tests how a VM's host reads a recovery point that another host keeps. */

import { afterEach, beforeEach, expect, test } from "vitest";
import { openRemotePoint, servePoints } from "../../../../node/data/restore/point-source.ts";
import { reconnecting } from "../../../../node/data/restore/reconnecting-source.ts";
import {
  digestsOfPiece,
  type RestoreSource,
  unpackPiece,
} from "../../../../node/data/restore/restore-source.ts";
import { RateLimiter } from "../../../../node/data/transfer/rate-limiter.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { type CloseLater, closing } from "../../../../node/system/closing.ts";
import type { Connection, Network } from "../../../../node/transport/network.ts";
import { THREAD_BYTES_MIN } from "../../../../storage/blocks/hashing.ts";
import type { MemoryConnection } from "../../transport/memory-network.ts";
import { ID, TwoHosts } from "../replication/two-hosts.ts";

let hosts: TwoHosts;
beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
  await servePoints({ ...hosts.beta.parts, points: hosts.points });
  for (let block = 0; block < 64; block++) await hosts.write(0, block, block + 1);
  await hosts.send();
});
afterEach(() => hosts.stop());

async function open(
  later: CloseLater,
  point = "3.1",
  {
    bytesPerSecond = Infinity,
    network = hosts.alpha.network as Pick<Network, "dial">,
    stallTimeoutMs = 60_000,
  } = {},
): Promise<RestoreSource> {
  const address = await hosts.alpha.parts.addressOf("beta");
  const limiter = new RateLimiter(systemClock, [{ bytesPerSecond }]);
  return openRemotePoint(
    { network, link: { stallTimeoutMs } },
    { address, hostName: "beta", domain: ID, point, limiter },
    later,
  );
}

function connection(): Connection {
  return hosts.alpha.network.connections().at(-1)!;
}

test("a point travels compressed, and within the rate limit", () =>
  closing(async (later) => {
    const [wanted] = hosts.alpha.disks();
    const bytesPerSecond = 8 << 10;
    const source = await open(later, "3.1", { bytesPerSecond });
    const [beganMs, before] = [performance.now(), connection().bytesReceived()];
    for (const packed of await Promise.all([source.read(0, 0), source.read(0, 0), source.read(0, 0)]))
      expect(wanted!.equals(unpackPiece(packed, wanted!.length, undefined))).toBe(true);
    const bytes = connection().bytesReceived() - before;
    expect(bytes).toBeLessThan(64 << 10);
    // A busy machine only lowers the rate. The factor allows for the limiter's burst.
    expect((bytes * 1000) / (performance.now() - beganMs)).toBeLessThan(2 * bytesPerSecond);
  }));

test("a stalled connection is replaced, and keeps the point pinned until then", () =>
  closing(async (later) => {
    const [wanted] = hosts.alpha.disks();
    let opened = 0;
    const displacing = async (point: string, closeLater: CloseLater): Promise<RestoreSource> => {
      if (opened++ === 0) return open(closeLater, point, { stallTimeoutMs: 40, bytesPerSecond: 1 });
      await hosts.write(0, 9, 200);
      await hosts.send();
      return open(closeLater, point);
    };
    const source = await reconnecting({ open: displacing, point: "3.1", hostName: "beta" }, later);
    const stalled = connection();
    stalled.ping = () => Promise.reject(new Error("no answer"));
    expect(wanted!.equals(unpackPiece(await source.read(0, 0), wanted!.length, undefined))).toBe(true);
    expect(hosts.alpha.network.connections()).not.toContain(stalled);
  }));

test("only what differs from the present disk travels, and newer points do not displace the one that is read", () =>
  closing(async (later) => {
    const [wanted] = hosts.alpha.disks();
    const source = await open(later);
    await hosts.write(0, 9, 200);
    await hosts.send();
    const [present] = hosts.alpha.disks();
    const packed = await source.read(0, 0, await digestsOfPiece(present!, THREAD_BYTES_MIN));
    expect(packed.length).toBeLessThan(17 << 10);
    expect(wanted!.equals(unpackPiece(packed, wanted!.length, present))).toBe(true);
    await source.confirm();
  }));

test("a host that does not own the VM gets nothing of its points", async () => {
  const { domains } = hosts.beta.metadata;
  await domains.put({ ...(await domains.get(ID))!, generation: 4, owner: "gamma" }, { sync: true });
  await expect(closing((later) => open(later))).rejects.toThrow(
    "no replica of the VM that this host may read",
  );
});

function cut(): void {
  for (const connection of hosts.alpha.network.connections()) (connection as MemoryConnection).cut();
}

test("requests are repeated on one new connection after the first was lost", () =>
  closing(async (later) => {
    const [wanted] = hosts.alpha.disks();
    let opened = 0;
    const counting = (point: string, closeLater: CloseLater): Promise<RestoreSource> => {
      opened += 1;
      return open(closeLater, point);
    };
    const source = await reconnecting({ open: counting, point: "3.1", hostName: "beta" }, later);
    const reads = [source.read(0, 0), source.read(0, 0)];
    cut();
    for (const packed of await Promise.all(reads))
      expect(wanted!.equals(unpackPiece(packed, wanted!.length, undefined))).toBe(true);
    await source.confirm();
    expect(opened).toBe(2);
  }));

test("a restore does not go on with another point than the one it has begun with", () =>
  closing(async (later) => {
    const points = ["3.1", "3.2"];
    const changing = (_point: string, closeLater: CloseLater) => open(closeLater, points.shift());
    const source = await reconnecting({ open: changing, point: "3.1", hostName: "beta" }, later);
    await hosts.write(0, 9, 200);
    await hosts.send();
    cut();
    await expect(source.read(0, 0)).rejects.toThrow("point 3.1 has changed on beta");
  }));

test("closing a source ends its wait for a new connection", async () => {
  const { promise: dialled, resolve } = Promise.withResolvers<void>();
  let isLost = false;
  const hanging = (point: string, closeLater: CloseLater): Promise<RestoreSource> => {
    if (!isLost) return open(closeLater, point);
    resolve();
    return new Promise(() => {});
  };
  const { failure } = await closing(async (later) => {
    const source = await reconnecting({ open: hanging, point: "3.1", hostName: "beta" }, later);
    isLost = true;
    cut();
    const failure = source.read(0, 0).catch((error: Error) => error.message);
    await dialled;
    return { failure };
  });
  expect(await failure).toBe("it was interrupted");
});
