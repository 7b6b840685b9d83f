/** Derives the state of maintenance runs from the members' records. Every host applies these same rules. */

import type { HostRecord, Order, Turn } from "./records.ts";

/** The newest known record of each present member. A member that has published none has an empty one. */
export type Records = ReadonlyMap<string, HostRecord>;

export type GivenOrder = Order & { by: string };

/** How many ids a record keeps in `ended` although no known order needs them. */
const SPARE_ENDED = 8;

export function isFinished({ step }: Turn): boolean {
  return step === "done" || step === "ended";
}

/** The lock never expires: only its holder's next step clears it. */
export function holdsLock(turn: Turn | undefined): boolean {
  return turn !== undefined && turn.step !== "waiting" && !isFinished(turn);
}

/** Whether the host may go down at any moment, so that no guest may start or arrive there. */
export function isGoingDown(turn: Turn | undefined): boolean {
  return turn?.step === "servicing" || turn?.step === "rebooting";
}

/** Returns the started orders, the newest first. */
export function ordersIn(records: Records): GivenOrder[] {
  return [...records.values()]
    .flatMap(({ host, started }) => (started === undefined ? [] : [{ ...started, by: host }]))
    .sort((a, b) => b.atMs - a.atMs);
}

export function isEnded(records: Records, { id, run }: Order): boolean {
  return records
    .values()
    .some(
      ({ ended, turn }) =>
        ended.includes(id) || ended.includes(run) || (turn?.order === id && turn.step === "ended"),
    );
}

/** Returns the order that a host has offered or started; undefined if it was withdrawn, replaced or ended. */
export function validOrder(
  records: Records,
  { order, by }: { order: string; by: string },
  stage: "offered" | "started",
): Order | undefined {
  const found = records.get(by)?.[stage];
  return found?.id === order && !isEnded(records, found) ? found : undefined;
}

export function turnIn(records: Records, { run }: Order, host: string): Turn | undefined {
  const turn = records.get(host)?.turn;
  return turn?.run === run ? turn : undefined;
}

/** Returns the order's hosts that are still members and not done. It is the first one's turn. */
export function hostsLeft(records: Records, order: Order): string[] {
  return order.hosts.filter((host) => records.has(host) && turnIn(records, order, host)?.step !== "done");
}

/** Returns the orders that are neither done nor ended. There are several only if operators have raced. */
export function openOrders(records: Records): GivenOrder[] {
  return ordersIn(records).filter(
    (order) => !isEnded(records, order) && hostsLeft(records, order).length > 0,
  );
}

/** Returns the host that has stopped the order by a failure, or by being late. */
export function stoppedBy(records: Records, order: Order): string | undefined {
  return order.hosts.find((host) => {
    const turn = turnIn(records, order, host);
    return turn?.order === order.id && (turn.failure !== undefined || turn.isLate === true);
  });
}

/** Whether no host of the order has made progress within its time limit. */
export function isOverdue(records: Records, order: Order, nowMs: number): boolean {
  const times = order.hosts.map((host) => turnIn(records, order, host)?.progressAtMs ?? 0);
  return nowMs - Math.max(order.atMs, ...times) > order.timeoutMs;
}

/** Adds ids to a record's `ended`, and drops old ones that no known order has. */
export function withEnded(records: Records, { ended }: HostRecord, ids: readonly string[]): string[] {
  const orders = [...records.values()].flatMap(({ offered, started }) => [offered, started]);
  const needed = new Set(orders.flatMap((order) => (order === undefined ? [] : [order.id, order.run])));
  return [...new Set([...ended, ...ids])].filter(
    (id, index, all) => needed.has(id) || index >= all.length - SPARE_ENDED,
  );
}
