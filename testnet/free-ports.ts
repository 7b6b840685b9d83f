/** Finds free ports on 127.0.0.1. */

import { randomInt } from "node:crypto";
import { createServer } from "node:net";

/**
 * The first port to try. It is below the range from which Linux takes ports for outgoing connections; such a
 * connection could otherwise take a free port a moment later.
 */
const FIRST = 20_000;
const LAST = 32_000;
const TRIES_MAX = 1000;
/** A port is still free until its daemon listens. Clusters that start side by side must not get the same one. */
const given = new Set<number>();

export async function freePorts(count: number): Promise<number[]> {
  const ports = new Set<number>();
  for (let left = TRIES_MAX; ports.size < count; left--) {
    if (left === 0) throw new Error(`no ${count} ports from ${FIRST} to ${LAST} are free on 127.0.0.1`);
    const port = randomInt(FIRST, LAST);
    if (given.has(port)) continue;
    given.add(port);
    if (await isFree(port)) ports.add(port);
  }
  return [...ports];
}

function isFree(port: number): Promise<boolean> {
  const server = createServer();
  return new Promise((resolve) => {
    server.once("error", () => resolve(false));
    server.listen({ host: "127.0.0.1", port }, () => server.close(() => resolve(true)));
  });
}
