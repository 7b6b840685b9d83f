/** Finds free ports on 127.0.0.1. */

import { randomInt } from "node:crypto";
import { createServer, type ListenOptions, type Server } from "node:net";

/**
 * The first port to try. It is below the range from which Linux takes ports for outgoing connections; such a
 * connection could otherwise take a free port a moment later.
 */
const FIRST = 20_000;
const LAST = 32_000;
const TRIES_MAX = 1000;

export async function freePorts(count: number): Promise<number[]> {
  const ports: number[] = [];
  for (let left = TRIES_MAX; ports.length < count; left--) {
    if (left === 0) throw new Error(`no ${count} ports from ${FIRST} to ${LAST} are free on 127.0.0.1`);
    const port = randomInt(FIRST, LAST);
    if ((await claimPort(port)) && (await isFree(port))) ports.push(port);
  }
  return ports;
}

/**
 * Keeps other tests and labs from a port, which looks free until its daemon listens, and while that restarts. Returns
 * false if one of them has it. The claim is an abstract Unix socket, so it ends with this process.
 */
export async function claimPort(port: number): Promise<boolean> {
  return (await listening({ path: `\0sojourn-port-${port}` }))?.unref() !== undefined;
}

async function isFree(port: number): Promise<boolean> {
  const server = await listening({ host: "127.0.0.1", port });
  return server !== undefined && new Promise((resolve) => server.close(() => resolve(true)));
}

function listening(where: ListenOptions): Promise<Server | undefined> {
  const server = createServer();
  return new Promise((resolve) => {
    server.once("error", () => resolve(undefined));
    server.listen(where, () => resolve(server));
  });
}
