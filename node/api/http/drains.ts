/** The routes that empty a host before maintenance. `contract/drain.ts` does the work. */

import { randomUUID } from "node:crypto";
import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import type { MemberRow } from "../../contract/api.ts";
import { type Call, HostDrain, setMaintenance } from "../../contract/drain.ts";
import { busyOptions } from "../../contract/fields.ts";
import { namedHost } from "../../contract/named-host.ts";
import { Drain } from "../../contract/schemas/http.ts";
import { HostLabelFields } from "../../contract/schemas/labels.ts";
import { ApiError } from "../../errors/control-errors.ts";
import type { NodeError } from "../../errors/errors.ts";
import { listOf } from "./lists.ts";
import { CallError, HttpError } from "./problem.ts";
import { type Asked, PathPart, type Route, route } from "./route.ts";

/** `drain` is what clients see. It shares its list of VMs with `work`. */
type Begun = { drain: Drain; work: HostDrain };

const KEPT_MAX = 100;
/** How often a drain is examined for progress. */
const LOOK_EVERY_MS = 500;
/** Most migrations that are requested at a time. The daemon puts them into a queue, so more would not help. */
const MOVES_AT_ONCE = 16;

type DrainDeps = { hostName: string; apiPath: string; now(): number; noteChange(): void };

const DrainRequest = z.strictObject({
  host: PathPart.describe("the host to empty; by default the one that is asked").exactOptional(),
  to: PathPart.describe("where the VMs go").exactOptional(),
  nearest: z
    .literal(true)
    .describe(
      "each goes to the host that lacks least of it; without this and `to`, they are shut down, except those with automatic failover",
    )
    .exactOptional(),
  all: z
    .literal(true)
    .describe("with `to` or `nearest`: the VMs that are off move, too, and stay off")
    .exactOptional(),
  ...busyOptions.shape,
});

export function drainRoutes({ hostName, apiPath, now, noteChange }: DrainDeps): Route[] {
  const drains = new Map<string, Begun>();
  const find = (id = ""): Begun => {
    const found = drains.get(id);
    if (found === undefined) throw new HttpError("HTTP_NOT_FOUND", "this host knows no drain with this id");
    return found;
  };
  return [
    route({
      verb: "post",
      path: "/drains",
      role: "operate",
      answers: { 202: Drain },
      summary: "Move all running VMs of a host to another one, or shut them down",
      body: DrainRequest,
      run: async ({ body, call }) => {
        const { drain, work } = await drainFor(body, { call, now });
        drains.set(drain.id, { drain, work });
        for (const old of drains.keys()) if (drains.size > KEPT_MAX) drains.delete(old);
        void carryOut({ drain, work }, noteChange);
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
      summary: "Move no further VM, and cancel the migrations that can be",
      body: z.strictObject({}),
      run: async ({ path }) => {
        const { drain, work } = find(path.drain);
        if (drain.state === "running") drain.state = "cancelled";
        await work.cancel();
        noteChange();
        return { status: 200, body: drain };
      },
    }),
    route({
      verb: "post",
      path: "/hosts/{host}/end-maintenance",
      role: "operate",
      answers: { 200: HostLabelFields },
      summary: "Let a drained host be chosen for VMs again; starts and moves no VM",
      body: z.strictObject({}),
      run: async ({ path, call }) => ({
        status: 200,
        body: await call("maintenance", { host: path.host!, on: false }),
      }),
    }),
  ];
}

/**
 * Prepares a drain, which empties a host: finds the hosts that the request names, and the VMs that have to leave.
 * Throws HOST_UNKNOWN, HOST_AMBIGUOUS.
 */
async function drainFor(
  { host, to, nearest, all, ...busy }: z.output<typeof DrainRequest>,
  { call, now }: { call: Asked["call"]; now(): number },
): Promise<Begun> {
  const members = (await call("members", {})).filter(({ state }) => state !== "revoked");
  const drained = host === undefined ? members.find(({ self }) => self)! : memberCalled(members, host);
  if (nearest && to !== undefined)
    throw new HttpError("HTTP_REQUEST", "`nearest` cannot be combined with `to`");
  if (to !== undefined && memberCalled(members, to).host === drained.host)
    throw new HttpError(
      "HTTP_REQUEST",
      `${drained.hostName} is the host to be emptied: name another one in \`to\``,
    );
  if (all && to === undefined && !nearest)
    throw new HttpError("HTTP_REQUEST", "`all` moves every VM: say where, with `to` or `nearest`");
  const work = new HostDrain(
    {
      call: detached(call),
      from: drained,
      to: to === undefined ? undefined : { query: to, hostName: memberCalled(members, to).hostName },
      nearest: nearest === true,
      all: all === true,
      busy,
      stopsUnmovable: false,
      includesSuspended: false,
      isHostStopping: false,
      movesAtOnce: MOVES_AT_ONCE,
    },
    await call("list", {}),
  );
  const startedAt = new Date(now()).toISOString();
  const drain: Drain = {
    id: randomUUID(),
    state: "running",
    startedAt,
    hostName: drained.hostName,
    ...(to !== undefined && { to }),
    ...(nearest && { nearest }),
    domains: work.vms,
  };
  await setMaintenance(detached(call), drained, true).catch((error: unknown) => {
    drain.problem = `${drained.hostName} is not in maintenance, and may get VMs again: ${messageOf(error)}`;
  });
  return { drain, work };
}

function memberCalled(members: readonly MemberRow[], query: string): MemberRow {
  try {
    return namedHost(members, query);
  } catch (error) {
    throw new CallError((error as NodeError).toBody());
  }
}

/** Wraps `call` so that calls continue after the client disconnects, and reject with an ApiError. */
function detached(call: Asked["call"]): Call {
  return (method, params, options) =>
    call(method, params, { ...options, isDetached: true }).catch((error: unknown) => {
      throw error instanceof CallError ? new ApiError(error.body) : error;
    });
}

async function carryOut({ drain, work }: Begun, noteChange: () => void): Promise<void> {
  let shown = "";
  const timer = setInterval(() => {
    if (JSON.stringify(drain) !== shown) noteChange();
    shown = JSON.stringify(drain);
  }, LOOK_EVERY_MS).unref();
  await work.run().catch((error: unknown) => {
    drain.problem = `VMs that arrived during the drain may still run: ${messageOf(error)}`;
  });
  if (drain.state === "running") drain.state = "completed";
  clearInterval(timer);
  noteChange();
}
