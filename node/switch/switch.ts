/**
 * The switch process: `switch FOLDER DATA_FOLDER`. It carries the frames of this host's networks to other hosts
 * (protocol/internals/links.md). The control process starts it for the host's first link. It outlives the daemon.
 *
 * FOLDER has its sockets. DATA_FOLDER only labels the process in `ps`. After its start it has no privileges, opens no
 * file and loads no code: the daemon passes it each tap and each connection.
 */

import { once } from "node:events";
import { close, fstatSync, openSync, rmSync, writeFileSync } from "node:fs";
import { createServer, type Socket } from "node:net";
import { setPriority } from "node:os";
import { join } from "node:path";
import { messageOf, quietly } from "../../protocol/errors.ts";
import { descriptorCalls } from "../system/descriptors.ts";
import { Rpc } from "../system/rpc.ts";
import { flock, prctl } from "./calls.ts";
import { receiveLink } from "./handovers.ts";
import { TICK_MS } from "./link.ts";
import {
  HANDOVER_SOCKET,
  type HandoverAnswer,
  type LinkReport,
  linePort,
  type NetworkOrder,
  ORDERS_SOCKET,
  ORDERS_VERSION,
  PID_FILE,
  type SwitchSide,
} from "./orders.ts";
import { secure } from "./secure.ts";
import { type NetworkEvents, SwitchedNetwork } from "./switched-network.ts";

const LOCK_EX_NB = 2 | 4;
const PR_SET_NO_NEW_PRIVS = 38;
/** The user and the group `nobody`. */
const NOBODY = 65_534;
const NICENESS = -10;
const REPORT_EVERY_TICKS = 2;
/** A switch process without links waits this long for a daemon. */
const LINGER_TICKS = 10;

const folder = process.argv[2]!;
const folderFd = openSync(folder, "r");
// Only one switch process may run: a second one would make a second link with each host.
if (flock(folderFd, LOCK_EX_NB) !== 0) process.exit(0);

const networks = new Map<string, SwitchedNetwork>();
const daemons = new Map<Socket, Rpc>();
let ticks = 0;
let idleTicks = 0;
let isReportDue = false;

const events: NetworkEvents = {
  onChange: () => {
    if (!isReportDue) queueMicrotask(report);
    isReportDue = true;
  },
  onEnd: (end) => notify("ended", end),
};
const served: SwitchSide = { version: () => ORDERS_VERSION, links, set };

function links(): LinkReport[] {
  return [...networks.values()].flatMap((network) => network.reports());
}

function set(orders: readonly NetworkOrder[]): void {
  for (const [id, network] of networks) {
    if (orders.some((order) => order.network === id)) continue;
    network.close("this host is no longer in the network");
    networks.delete(id);
  }
  for (const order of orders) {
    const known = networks.get(order.network);
    if (known === undefined) networks.set(order.network, new SwitchedNetwork(order, events));
    else known.obey(order);
  }
}

function report(): void {
  isReportDue = false;
  notify("links", links());
}

/** Sends a notice to the daemon, unless it has stopped reading, for example because it is paused. */
function notify(name: string, value: unknown): void {
  for (const [socket, rpc] of daemons) if (!socket.writableNeedDrain) rpc.notify(name, value);
}

function serveOrders(socket: Socket): void {
  socket.on("error", () => undefined).once("close", () => daemons.delete(socket));
  daemons.set(socket, new Rpc(linePort(socket), served));
}

async function serveHandover(connection: Socket): Promise<void> {
  connection.on("error", () => undefined);
  const answer: HandoverAnswer = {};
  await addLink(connection).catch((error: unknown) => {
    answer.error = messageOf(error);
  });
  connection.end(`${JSON.stringify(answer)}\n`, () => connection.destroy());
}

async function addLink(connection: Socket): Promise<void> {
  const { handover, tapFd, socket: plain } = await receiveLink(connection);
  try {
    const link = { ...handover, ...(await secure(plain, handover)), tapFd };
    // Look the network up after the handshake, because the daemon may have changed it meanwhile.
    const network = networks.get(handover.network);
    const refusal = network?.refusalOf(link);
    if (network === undefined || refusal !== undefined)
      throw new Error(refusal ?? "this host is not in the network");
    network.add(link);
  } catch (error) {
    plain.destroy();
    close(tapFd, () => undefined);
    throw error;
  }
}

function tick(): void {
  for (const network of networks.values()) network.tick();
  ticks += 1;
  if (ticks % REPORT_EVERY_TICKS === 0) report();
  idleTicks = daemons.size > 0 || links().length > 0 ? 0 : idleTicks + 1;
  // Also exit if the folder was removed, because no daemon could find this process any more.
  if (idleTicks >= LINGER_TICKS || fstatSync(folderFd).nlink === 0) process.exit(0);
}

/** Every frame waits for this process, so it should not wait for busy guests. */
function raisePriority(): void {
  // A container may forbid this. The links work all the same.
  quietly(() => setPriority(NICENESS));
}

/** Drops root privileges: this process parses data from other hosts, and does not need them. */
function dropPrivileges(): void {
  prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
  if (process.getuid?.() !== 0) return;
  process.setgroups?.([]);
  process.setgid?.(NOBODY);
  process.setuid?.(NOBODY);
}

writeFileSync(join(folder, PID_FILE), `${process.pid}\n`);
for (const name of [HANDOVER_SOCKET, ORDERS_SOCKET]) rmSync(join(folder, name), { force: true });
const servers = [
  createServer({ pauseOnConnect: true }, serveHandover).listen(join(folder, HANDOVER_SOCKET)),
  createServer(serveOrders).listen(join(folder, ORDERS_SOCKET)),
];
// Load these calls now: `nobody` may be unable to read the program's files.
descriptorCalls();
await Promise.all(servers.map((server) => once(server, "listening")));
raisePriority();
dropPrivileges();
setInterval(tick, TICK_MS);
