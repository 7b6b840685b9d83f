/**
 * The fencing process: `fuse FOLDER DATA_FOLDER`. It ends the guest of a VM with failover when its lease is over,
 * whatever the daemon does. The data process starts it with the host's first such VM, and it ends with the last one.
 *
 * FOLDER is on a tmpfs, and has its socket and its saved deadlines. DATA_FOLDER only labels the process in `ps`. The
 * process writes no log and loads no code after its start, so neither a disk that hangs nor an update can stop it.
 */

import { openSync, readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { createServer, type Socket } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { uptimeMs } from "../system/uptime.ts";
import { flock, mlock, setScheduler } from "./calls.ts";
import { type Extensions, readExtensions } from "./extensions.ts";
import { type Guest, guestAt } from "./guests.ts";
import { type Answer, type Order, readSaved, SAVED_NAME, SOCKET_NAME } from "./orders.ts";
import { Watchdog } from "./watchdog.ts";

const TICK_MS = 100;
/** A fencing process with nothing to do waits this long for a data process. */
const LINGER_MS = 10_000;
const LOCK_EX_NB = 2 | 4;
const SCHED_FIFO_RESET_ON_FORK = 1 | 0x4000_0000;

const folder = process.argv[2]!;
// Only one fencing process may run: a second one would miss the renewals, and end guests that have a lease.
if (flock(openSync(folder, "r"), LOCK_EX_NB) !== 0) process.exit(0);

const saved = readSaved(folder);
const watchdog = new Watchdog(saved.xenTimer);
const guests = new Map<string, Guest>();
const lacks = harden();
let client: Socket | undefined;
let hadClient = false;
let neededAtMs = uptimeMs();
let isAskedToEnd = false;

/** Protects this process from delays and from the OOM killer. Returns the protections that the system has denied. */
function harden(): string[] {
  const denied: string[] = [];
  if (!lockMemory()) denied.push("locked memory");
  if (setScheduler(0, SCHED_FIFO_RESET_ON_FORK, new Int32Array([50])) !== 0)
    denied.push("real-time priority");
  try {
    writeFileSync("/proc/self/oom_score_adj", "-1000");
  } catch {
    denied.push("protection from the OOM killer");
  }
  return denied;
}

/**
 * Locks the program, its libraries and its stack in memory. V8's heap is left out: V8 aborts if it cannot release a
 * heap page.
 */
function lockMemory(): boolean {
  const areas = readFileSync("/proc/self/maps", "latin1").matchAll(/^(\w+)-(\w+) r.* (?:\/|\[stack\])/gm);
  return [...areas].every(
    ([, from, to]) => mlock(BigInt(`0x${from}`), BigInt(`0x${to}`) - BigInt(`0x${from}`)) === 0,
  );
}

async function obey(order: Order): Promise<void> {
  saved.order = order;
  for (const domain of guests.keys()) {
    if (domain in order.wicks) continue;
    guests.delete(domain);
    delete saved.endedAtMs[domain];
  }
  for (const [domain, { guest }] of Object.entries(order.wicks))
    if (!guests.has(domain)) guests.set(domain, guestAt(guest));
  feedWatchdog();
  // Save the order before answering: after the answer, the data process relies on it even if the fencing process
  // restarts.
  if (!save()) return;
  const asker = client;
  await Promise.all([...guests.values()].map((guest) => guest.find()));
  if (client === asker) answer(order.number);
}

function burn(): void {
  const nowMs = uptimeMs();
  let extensions: Extensions | undefined;
  for (const [domain, { endAtMs, isStill, guest: place }] of Object.entries(saved.order.wicks)) {
    if (nowMs < endAtMs || (isStill && place.kind !== "xen")) continue;
    const guest = guests.get(domain)!;
    // Search on every tick: a daemon that was paused may start a guest long after the lease has expired.
    void guest.find();
    extensions ??= readExtensions(folder);
    if (!isStill && nowMs < (extensions[domain]?.endAtMs ?? 0)) continue;
    if (!guest.end(isStill)) continue;
    saved.endedAtMs[domain] = nowMs;
    save();
    answer(0);
  }
  feedWatchdog();
  endIfNeedless(nowMs);
}

function endIfNeedless(nowMs: number): void {
  if (client !== undefined || [...guests.values()].some((guest) => guest.exists())) {
    neededAtMs = nowMs;
    return;
  }
  const isDismissed = isAskedToEnd || (guests.size === 0 && hadClient);
  if (!isDismissed && (isBurning() || nowMs - neededAtMs < LINGER_MS)) return;
  watchdog.feed(undefined);
  save();
  process.exit(0);
}

/** True while any VM with a lease deadline may have a running guest. */
function isBurning(): boolean {
  const nowMs = uptimeMs();
  return Object.entries(saved.order.wicks).some(
    ([domain, { endAtMs, isStill }]) => !isStill && (nowMs < endAtMs || guests.get(domain)!.exists()),
  );
}

function feedWatchdog(): void {
  const name = saved.order.watchdog;
  watchdog.feed(name !== undefined && isBurning() ? name : undefined);
  if (watchdog.xenTimer !== saved.xenTimer) save();
}

function save(): boolean {
  saved.xenTimer = watchdog.xenTimer;
  const path = join(folder, SAVED_NAME);
  try {
    writeFileSync(`${path}.new`, JSON.stringify(saved));
    renameSync(`${path}.new`, path);
    return true;
  } catch {
    return false;
  }
}

function answer(number: number): void {
  const found = [...guests].flatMap(([domain, guest]) => (guest.exists() ? [domain] : []));
  const news: Answer = { number, found, endedAtMs: saved.endedAtMs, lacks };
  if (watchdog.problem !== undefined) news.watchdogProblem = watchdog.problem;
  client?.write(`${JSON.stringify(news)}\n`);
}

/** Serves a new data process, and disconnects the previous one, whose late orders must not replace the new one's. */
function serve(socket: Socket): void {
  client?.destroy();
  client = socket;
  hadClient = true;
  socket.on("close", () => {
    if (client === socket) client = undefined;
  });
  const lines = createInterface({ input: socket }).on("error", () => undefined);
  lines.on("line", (line) => {
    try {
      if (client === socket) void obey(JSON.parse(line) as Order);
    } catch {
      // Ignore half a line, which a data process leaves when it dies.
    }
  });
}

// SIGTERM comes when the host shuts down. Do not exit yet: wait until the daemon and all watched guests have ended.
process.on("SIGTERM", () => {
  isAskedToEnd = true;
});
// A fencing process that was killed has left its watchdog running. Open that, so that `obey` can turn it off.
watchdog.feed(saved.order.watchdog);
void obey({ ...saved.order, number: 0 });
rmSync(join(folder, SOCKET_NAME), { force: true });
createServer(serve).listen(join(folder, SOCKET_NAME));
// With `setImmediate`, a fencing process that was paused reads the waiting orders before it checks the deadlines.
setInterval(() => setImmediate(burn), TICK_MS);
