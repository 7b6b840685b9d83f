/** Finds free ports on 127.0.0.1. */

import { randomInt } from "node:crypto";
import { createServer } from "node:net";

/**
 * The first port to try. It is below the range from which Linux takes ports for outgoing connections; such a
 * connection could otherwise take a free port a moment later.
 */
const FIRST = 20_000;
const LAST = 32_000;
/** The port of a stopped daemon looks free. So each of vitest's workers takes its ports from a part of the range. */
const PARTS = 8;
const TRIES_MAX = 1000;
/** A port is still free until its daemon listens. Clusters that start side by side must not get the same one. */
const given = new Set<number>();

export async function freePorts(count: number): Promise<number[]> {
  const [first, last] = ownRange();
  const ports = new Set<number>();
  for (let left = TRIES_MAX; ports.size < count; left--) {
    if (left === 0) throw new Error(`no ${count} ports from ${first} to ${last} are free on 127.0.0.1`);
    const port = randomInt(first, last);
    if (given.has(port)) continue;
    given.add(port);
    if (await isFree(port)) ports.add(port);
  }
  return [...ports];
}

function ownRange(): readonly [first: number, last: number] {
  const worker = process.env.VITEST_POOL_ID;
  if (worker === undefined) return [FIRST, LAST];
  const size = (LAST - FIRST) / PARTS;
  const first = FIRST + (Number(worker) % PARTS) * size;
  return [first, first + size];
}

function isFree(port: number): Promise<boolean> {
  const server = createServer();
  return new Promise((resolve) => {
    server.once("error", () => resolve(false));
    server.listen({ host: "127.0.0.1", port }, () => server.close(() => resolve(true)));
  });
}
