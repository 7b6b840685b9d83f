/**
 * Empties a host before maintenance: each of its running domains moves to another host, or is shut down until the
 * host boots again. With `all`, the domains that are off move, too. If no destination is named, a domain that restarts
 * by itself moves to the host that would take it over.
 */

import { randomUUID } from "node:crypto";
import { z } from "zod";
import type { DomainRow, MemberRow } from "../../contract/api.ts";
import { namedHost } from "../../contract/named-host.ts";
import { HOSTS_ASKED_MAX, isOfOneHost, nearestFirst } from "../../contract/nearest-host.ts";
import { Drain } from "../../contract/schemas/http.ts";
import type { NodeError } from "../../errors/errors.ts";
import { listOf } from "./lists.ts";
import { CallError, HttpError } from "./problem.ts";
import { type Asked, PathPart, type Route, route } from "./route.ts";

type Part = Drain["domains"][number];

/** The parameters that identify a domain in `stop` and `migrate`. */
type Wish = { domain: string; generation?: number; anywhere?: boolean };
/** The `Wish` of each domain, by the domain's id. */
type Wishes = ReadonlyMap<string, Wish>;

/** `successors` has, for each domain that restarts by itself, the name of the host that would take it over. */
type Prepared = { drain: Drain; wishes: Wishes; successors: ReadonlyMap<string, string | undefined> };

const KEPT_MAX = 100;
/**
 * How many migrations and shutdowns are requested at a time. The daemon puts them into a queue, so requesting more
 * would not help.
 */
const AT_ONCE = 16;

type DrainParts = { hostName: string; apiPath: string; now(): number };

const DrainWish = z.strictObject({
  host: PathPart.describe("the host to empty; by default the one that is asked").exactOptional(),
  to: PathPart.describe("where the domains go").exactOptional(),
  nearest: z
    .literal(true)
    .describe(
      "each goes to the host that lacks least of it; without this and `to`, they are shut down, except those that restart by themselves",
    )
    .exactOptional(),
  all: z
    .literal(true)
    .describe("with `to` or `nearest`: the domains that are off move, too, and stay off")
    .exactOptional(),
});

export function drainRoutes({ hostName, apiPath, now }: DrainParts): Route[] {
  const drains = new Map<string, { drain: Drain; wishes: Wishes }>();
  const find = (id = ""): { drain: Drain; wishes: Wishes } => {
    const found = drains.get(id);
    if (found === undefined) throw new HttpError("HTTP_NOT_FOUND", "this host knows no drain of this id");
    return found;
  };
  return [
    route({
      verb: "post",
      path: "/drains",
      role: "operate",
      answers: { 202: Drain },
      summary: "Move all running domains of a host to another one, or shut them down",
      body: DrainWish,
      run: async ({ body, call }) => {
        const { drain, wishes, successors } = await drainFor(body, { call, now });
        drains.set(drain.id, { drain, wishes });
        for (const old of drains.keys()) if (drains.size > KEPT_MAX) drains.delete(old);
        void carryOut({ drain, wishes, successors }, call);
        return { status: 202, body: drain, headers: { location: `${apiPath}/drains/${drain.id}` } };
      },
    }),
    route({
      verb: "get",
      path: "/drains",
      role: "view",
      answers: { 200: listOf(Drain) },
      summary: "The drains that were asked for here since the daemon's start, the newest first",
      run: async () => {
        const items = [...drains.values()].map(({ drain }) => drain).reverse();
        return { status: 200, body: { items, answeredBy: hostName, at: new Date(now()).toISOString() } };
      },
    }),
    route({
      verb: "get",
      path: "/drains/{drain}",
      role: "view",
      answers: { 200: Drain },
      summary: "How far a drain is",
      run: async ({ path: { drain } }) => ({ status: 200, body: find(drain).drain }),
    }),
    route({
      verb: "post",
      path: "/drains/{drain}/cancel",
      role: "operate",
      answers: { 200: Drain },
      summary: "Move no further domain, and cancel the migrations that can be",
      body: z.strictObject({}),
      run: async ({ path, call }) => {
        const { drain, wishes } = find(path.drain);
        if (drain.state === "running") drain.state = "cancelled";
        const moving = drain.domains.filter(
          ({ outcome, migration }) => outcome === "waiting" && migration !== undefined,
        );
        await Promise.all(
          moving.map(({ domain }) =>
            call("cancel", wishes.get(domain)!, { isDetached: true }).catch(() => undefined),
          ),
        );
        return { status: 200, body: drain };
      },
    }),
  ];
}

/**
 * Prepares a drain, which empties a host: finds the hosts that the request names, and the domains that have to leave.
 * Throws HOST_UNKNOWN, HOST_AMBIGUOUS.
 */
async function drainFor(
  { host, to, nearest, all }: z.output<typeof DrainWish>,
  { call, now }: { call: Asked["call"]; now(): number },
): Promise<Prepared> {
  const members = (await call("members", {})).filter(({ state }) => state !== "revoked");
  const drained = host === undefined ? members.find(({ self }) => self)! : memberCalled(members, host);
  // With `nearest`, each domain goes to the host that already has most of its data. Only the domain's present host
  // knows which host that is, so refuse `nearest` if another host is to be emptied.
  if (nearest && (to !== undefined || !drained.self))
    throw new HttpError("HTTP_REQUEST", "`nearest` is for the host that is asked, and without `to`");
  if (to !== undefined && memberCalled(members, to).host === drained.host)
    throw new HttpError(
      "HTTP_REQUEST",
      `${drained.hostName} is the host to be emptied: name another one in \`to\``,
    );
  if (all && to === undefined && !nearest)
    throw new HttpError("HTTP_REQUEST", "`all` moves every domain: say where, with `to` or `nearest`");
  const states = all ? ["running", "shutoff", "crashed"] : ["running"];
  const rows = (await call("list", {})).filter(
    (row) => row.host === drained.host && states.includes(row.state),
  );
  const domains = rows.map(({ id, name }): Part => ({ domain: id, name, outcome: "waiting" }));
  const startedAt = new Date(now()).toISOString();
  const drain: Drain = {
    id: randomUUID(),
    state: "running",
    startedAt,
    hostName: drained.hostName,
    ...(to !== undefined && { to }),
    ...(nearest && { nearest }),
    domains,
  };
  const wishes: Wishes = new Map(rows.map((row) => [row.id, wishFor(row, drained)]));
  return { drain, wishes, successors: new Map(rows.map(({ id, restart }) => [id, restart?.takesOver])) };
}

function memberCalled(members: readonly MemberRow[], query: string): MemberRow {
  try {
    return namedHost(members, query);
  } catch (error) {
    throw new CallError((error as NodeError).toBody());
  }
}

/**
 * Returns the parameters that identify this domain in a command. If the domain is on another host, they include its
 * generation, a number that grows with each move. So the command does nothing if the domain has moved to a third host
 * meanwhile.
 */
function wishFor({ id, generation }: DomainRow, { self }: MemberRow): Wish {
  return self ? { domain: id } : { domain: id, generation, anywhere: true };
}

async function carryOut({ drain, wishes, successors }: Prepared, call: Asked["call"]): Promise<void> {
  const left = [...drain.domains];
  const given = new Map<string, number>();
  const work = async (): Promise<void> => {
    for (let part = left.shift(); part !== undefined; part = left.shift())
      await carryOutPart(drain, {
        part,
        wish: wishes.get(part.domain)!,
        successor: successors.get(part.domain),
        call,
        given,
      });
  };
  await Promise.all(Array.from({ length: AT_ONCE }, work));
  if (drain.state === "running") drain.state = "completed";
}

/**
 * The data with which one domain is moved. `given` counts, for each host, how many domains of this drain were sent
 * there.
 */
type Work = {
  part: Part;
  wish: Wish;
  successor: string | undefined;
  call: Asked["call"];
  given: Map<string, number>;
};

async function carryOutPart(drain: Drain, work: Work): Promise<void> {
  const { part } = work;
  const { to } = drain;
  try {
    if (drain.state === "cancelled") throw new Error("the drain was cancelled");
    if (drain.nearest) await moveToNearest(drain, work);
    else if (to !== undefined) await move({ host: to, hostName: to }, work);
    else return await moveOrStop(drain, work);
    part.outcome = "moved";
  } catch (error) {
    part.outcome = "failed";
    part.reason = [part.reason ?? [], (error as Error).message].flat().join("; ");
  }
}

/** Moves the domain to the host that would take it over. Shuts it down if there is none, or if the migration fails. */
async function moveOrStop(drain: Drain, work: Work): Promise<void> {
  const { part, wish, successor, call } = work;
  if (successor !== undefined) {
    try {
      await move({ host: successor, hostName: successor }, work);
      part.outcome = "moved";
      return;
    } catch (error) {
      if (drain.state === "cancelled") throw error;
      part.reason = (error as Error).message;
      delete part.to;
      delete part.migration;
    }
  }
  // Stopping is safe: if the failed migration has already handed the domain over, the daemon refuses `stop`.
  await call("stop", { ...wish, drain: true }, { isDetached: true });
  part.outcome = "stopped";
}

type Destination = { host: string; hostName: string };

async function move({ host: to, hostName }: Destination, { part, wish, call }: Work): Promise<void> {
  part.to = hostName;
  const onEvent = ({ migration }: { migration: string }): void => void (part.migration = migration);
  await call("migrate", { ...wish, to }, { isDetached: true, onEvent });
}

/**
 * Moves the domain to the host that already has most of its data. If that host refuses, for example because other
 * domains have taken its space, tries the next one.
 */
async function moveToNearest(drain: Drain, work: Work): Promise<void> {
  const { wish, call, given } = work;
  const params = { domain: wish.domain, nearest: HOSTS_ASKED_MAX };
  const plan = await call("plan", params, { isDetached: true });
  let refusal = new Error("no other host would take it");
  for (const row of nearestFirst(plan, given)) {
    if (drain.state === "cancelled") throw new Error("the drain was cancelled");
    given.set(row.host, (given.get(row.host) ?? 0) + 1);
    try {
      await move(row, work);
      return;
    } catch (error) {
      if (!isOfOneHost((error as CallError).body?.code)) throw error;
      refusal = error as Error;
    }
  }
  throw refusal;
}
