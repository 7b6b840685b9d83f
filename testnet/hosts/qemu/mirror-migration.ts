/**
 * QEMU's own way of moving a guest with its disks, as libvirt does it: `blockdev-mirror` into the destination's NBD
 * server until both copies are equal, then `migrate`. The mirrors end while the guest is paused. Both connections use
 * TLS.
 */

import { execFile } from "node:child_process";
import { promisify } from "node:util";
import type { QmpClient } from "../../../node/hypervisors/qmp/qmp-client.ts";
import { vbdNode } from "../../../node/hypervisors/qmp/vbd-nodes.ts";
import type { Place } from "../../harness/cluster.ts";
import { freePorts } from "../../harness/free-ports.ts";
import {
  DOWNTIME_LIMIT_MS,
  type MemoryMethod,
  type PlainGuest,
  type PlainQemu,
  type PlainVbd,
  useMemoryMethod,
} from "./plain-guest.ts";
import { CLIENT_KEY, SERVER_KEY, TLS_HOST } from "./tls-keys.ts";

export type WholeHop = { pauseMs: number; totalMs: number; diskBytes: number; memoryBytes: number };

/** Migrates the guest with its disks. `vbds` are files of the right size for the disks at the destination. */
export async function migrateWhole(
  guest: PlainGuest,
  vbds: readonly PlainVbd[],
  method: MemoryMethod,
): Promise<WholeHop> {
  const begunMs = performance.now();
  const [nbdPort, migratePort] = await freePorts(2);
  const source = guest.current;
  const destination = await guest.launch("incoming", vbds, { waits: true });
  await useMemoryMethod(method, [source, destination]);
  const { ip } = destination.place;
  await listen(destination.client, { ip, nbdPort: nbdPort!, migratePort: migratePort!, count: vbds.length });
  await mirror(source.client, { ip, nbdPort: nbdPort!, count: vbds.length });
  const hop = await migrate({
    source,
    destination,
    migratePort: migratePort!,
    count: vbds.length,
  });
  const totalMs = performance.now() - begunMs;
  // Count only now, or the counting would add to QEMU's times. The source's ends of the connections are still open.
  const diskBytes = await bytesSent(source.place, `${ip}:${nbdPort}`);
  await guest.moveTo(destination);
  return { ...hop, totalMs, diskBytes };
}

async function listen(
  client: QmpClient,
  { ip, nbdPort, migratePort, count }: { ip: string; nbdPort: number; migratePort: number; count: number },
): Promise<void> {
  const addr = { type: "inet", data: { host: ip, port: `${nbdPort}` } } as const;
  await client.execute("nbd-server-start", { addr, "tls-creds": SERVER_KEY });
  for (let index = 0; index < count; index++) {
    const node = vbdNode(index);
    await client.execute("block-export-add", {
      type: "nbd",
      id: `export-${node}`,
      "node-name": node,
      name: node,
      writable: true,
    });
  }
  await client.execute("migrate-set-parameters", { "tls-creds": SERVER_KEY });
  await client.execute("migrate-incoming", { uri: `tcp:${ip}:${migratePort}` });
}

/** Starts a mirror of every disk. Resolves when all mirrors have caught up with the guest. */
async function mirror(
  client: QmpClient,
  { ip, nbdPort, count }: { ip: string; nbdPort: number; count: number },
): Promise<void> {
  const nodes = Array.from({ length: count }, (_, index) => vbdNode(index));
  const ready = nodes.map((node) => jobIs(client, `mirror-${node}`, "ready"));
  for (const node of nodes) {
    await client.execute("blockdev-add", {
      driver: "nbd",
      "node-name": `${node}-there`,
      server: { type: "inet", host: ip, port: `${nbdPort}` },
      export: node,
      "tls-creds": CLIENT_KEY,
      "tls-hostname": TLS_HOST,
    });
    const target = `${node}-there`;
    await client.execute("blockdev-mirror", {
      "job-id": `mirror-${node}`,
      device: node,
      target,
      sync: "full",
    });
  }
  await Promise.all(ready);
}

async function migrate({
  source: { client },
  destination,
  migratePort,
  count,
}: {
  source: PlainQemu;
  destination: PlainQemu;
  migratePort: number;
  count: number;
}): Promise<Omit<WholeHop, "totalMs" | "diskBytes">> {
  const stopped = client.nextEvent("STOP");
  const capabilities = ["events", "pause-before-switchover"];
  await client.execute("migrate-set-capabilities", {
    capabilities: capabilities.map((capability) => ({ capability, state: true })),
  });
  await client.execute("migrate-set-parameters", {
    "max-bandwidth": 0,
    "downtime-limit": DOWNTIME_LIMIT_MS,
    "tls-creds": CLIENT_KEY,
    "tls-hostname": TLS_HOST,
  });
  const held = statusIs(client, "pre-switchover");
  const sent = statusIs(client, "completed");
  await destination.client.execute("migrate-set-capabilities", {
    capabilities: [{ capability: "events", state: true }],
  });
  const loaded = statusIs(destination.client, "completed");
  await client.execute("migrate", { uri: `tcp:${destination.place.ip}:${migratePort}` });
  await held;
  const ids = Array.from({ length: count }, (_, index) => `mirror-${vbdNode(index)}`);
  const over = ids.map((id) => jobIs(client, id, "null"));
  for (const id of ids) await client.execute("block-job-cancel", { device: id });
  await Promise.all(over);
  await client.execute("migrate-continue", { state: "pre-switchover" });
  await Promise.all([sent, loaded]);
  const resumed = destination.client.nextEvent("RESUME");
  await destination.client.execute("nbd-server-stop");
  await destination.client.execute("cont");
  const pauseMs = (await resumed).timestampMs - (await stopped).timestampMs;
  const { ram } = await client.execute("query-migrate");
  return { pauseMs, memoryBytes: ram?.transferred ?? Number.NaN };
}

async function jobIs(client: QmpClient, id: string, status: string): Promise<void> {
  const matches = (data: Readonly<Record<string, unknown>>): boolean =>
    data.id === id && data.status === status;
  await client.nextEvent("JOB_STATUS_CHANGE", { matches });
}

async function statusIs(client: QmpClient, status: string): Promise<void> {
  await client.nextEvent("MIGRATION", { matches: (data) => data.status === status });
}

/** Returns how many bytes were sent from a place to an address. The kernel counts them for each open connection. */
async function bytesSent({ within }: Place, address: string): Promise<number> {
  const [program = "", ...args] = [...within, "ss", "-tinH", "dst", address];
  const { stdout } = await promisify(execFile)(program, args);
  return [...stdout.matchAll(/bytes_sent:(\d+)/g)].reduce((sum, [, bytes]) => sum + Number(bytes), 0);
}
