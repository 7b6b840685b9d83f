/** The routes that only read: status, hosts, VMs, migrations and events. */

import { z } from "zod";
import { API_METHODS, methodOf } from "../../contract/methods.ts";
import { TakenCommands } from "../../contract/schemas/commands.ts";
import { DomainRow, DomainRowState } from "../../contract/schemas/domains.ts";
import { HostHears, MemberRow } from "../../contract/schemas/hosts.ts";
import { HostDetail, SeenDomain } from "../../contract/schemas/http.ts";
import { PlanRow } from "../../contract/schemas/migrations.ts";
import { Happening, Migration } from "../../contract/schemas/records.ts";
import { Count } from "../../contract/schemas/values.ts";
import { VbdMap } from "../../contract/schemas/vbd-map.ts";
import { unlistedCount } from "../../contract/unlisted.ts";
import { AnswerCache } from "../answer-cache.ts";
import { ListQuery, listOf, partOf } from "./lists.ts";
import { HttpError } from "./problem.ts";
import { hostDetail, seenDomain, withFreeMemory } from "./resources.ts";
import { PathPart, QueryCount, type Reply, type Route, route } from "./route.ts";

const view = { verb: "get", role: "view" } as const;
const KEPT_MS = 10_000;
/** Shorter than the time between two `changed` events, so that the page sees a new permission at once. */
const COMMANDS_KEPT_MS = 100;

/** Makes the answer of a route that returns a list: adds the answering host's name and the time. */
type List = (part: object) => Reply;

export function readingRoutes({ hostName, now }: { hostName: string; now(): number }): Route[] {
  const list: List = (part) => ok({ ...part, answeredBy: hostName, at: new Date(now()).toISOString() });
  return [
    ...hostRoutes(list, new AnswerCache(COMMANDS_KEPT_MS, now)),
    ...domainRoutes(list, new AnswerCache(KEPT_MS, now)),
    ...recordRoutes(list),
    ...methodRoutes(list),
  ];
}

/** Makes a GET route for each method of the control API that has an `http` field. */
function methodRoutes(list: List): Route[] {
  return API_METHODS.flatMap((method) => {
    const { http, result } = methodOf(method);
    if (http === undefined) return [];
    const form = result instanceof z.ZodReadonly ? result.unwrap() : result;
    const row = form instanceof z.ZodArray ? (form.element as z.ZodType) : undefined;
    return route({
      ...view,
      ...http,
      answers: { 200: row === undefined ? result : listOf(row) },
      run: async ({ call, path }) => {
        const answer = await call(method, path);
        return row === undefined ? ok(answer) : list({ items: answer });
      },
    });
  });
}

function ok(body: unknown): Reply {
  return { status: 200, body };
}

/** The routes for the cluster's status and its hosts. */
function hostRoutes(list: List, kept: AnswerCache): Route[] {
  return [
    route({
      ...view,
      path: "/hosts",
      query: ListQuery,
      answers: { 200: listOf(MemberRow) },
      summary: "The members of the cluster, as this host sees them",
      run: async ({ call, query }) => {
        const rows = await withFreeMemory(call);
        return list(partOf(rows, (row) => `${row.hostName} ${row.host}`, query));
      },
    }),
    route({
      ...view,
      path: "/hosts/map",
      answers: { 200: listOf(HostHears) },
      summary: "Who hears whom: each member's own word, asked for at most once in 5 s",
      query: z.strictObject({
        wrong: z
          .enum(["true", "false"])
          .describe("true: leave out of `hears` whom a host hears well")
          .exactOptional(),
      }),
      run: async ({ call, query: { wrong } }) => {
        const rows = await call("host-map", {});
        if (wrong !== "true") return list({ items: rows });
        return list({ items: rows.map((row) => ({ ...row, hears: row.hears.filter(isHeardBadly) })) });
      },
    }),
    route({
      ...view,
      path: "/hosts/{host}",
      answers: { 200: HostDetail },
      summary: "One host, and what would be lost with it",
      run: async ({ call, path: { host = "" } }) => {
        const members = await withFreeMemory(call);
        const member = members.find((row) => row.host === host || row.hostName === host);
        if (member === undefined) throw new HttpError("HTTP_NOT_FOUND", "no host has this name or id");
        return ok(hostDetail(member, await call("list", {}), members));
      },
    }),
    route({
      ...view,
      path: "/hosts/{host}/commands",
      answers: { 200: TakenCommands },
      summary: "Which commands the host takes from the one that answers",
      run: async ({ call, path: { host = "" } }) =>
        ok(await kept.get(host, () => call("taken-commands", { host }, { isDetached: true }))),
    }),
  ];
}

/** Whether direct messages from a host are missing: it seems dead, or only other hosts hear from it. */
function isHeardBadly({ status, heardSecondsAgo }: HostHears["hears"][number]): boolean {
  return status === "alive" ? heardSecondsAgo === undefined : status !== "left";
}

/** The routes for VMs: the list, one VM, its history and what a migration would cost. */
function domainRoutes(list: List, plans: AnswerCache): Route[] {
  return [
    route({
      ...view,
      path: "/domains",
      answers: {
        200: listOf(DomainRow).extend({
          unlisted: Count.describe(
            "VMs that the answering host does not know: the list is partial",
          ).exactOptional(),
        }),
      },
      summary: "The VMs of the cluster",
      query: ListQuery.extend({
        host: PathPart.describe("only VMs of the host with this name or id").exactOptional(),
        state: DomainRowState.exactOptional(),
        name: z.string().max(256).describe("only VMs whose name contains this").exactOptional(),
        find: z
          .string()
          .max(256)
          .describe("only VMs whose name, or whose host's name, contains this in any letter case")
          .exactOptional(),
      }),
      run: async ({ call, query: { host, state, name, find, ...part } }) => {
        const sought = find?.toLowerCase();
        const rows = (await call("list", {})).filter(
          (row) =>
            (host === undefined || row.host === host || row.hostName === host) &&
            (state === undefined || row.state === state) &&
            (name === undefined || row.name.includes(name)) &&
            (sought === undefined || `${row.name}\n${row.hostName}`.toLowerCase().includes(sought)),
        );
        const members = await call("members", {});
        const unlisted = unlistedCount(
          members.filter((row) => host === undefined || row.host === host || row.hostName === host),
        );
        return list({
          ...partOf(rows, (row) => `${row.name} ${row.id}`, part),
          ...(unlisted > 0 && { unlisted }),
        });
      },
    }),
    route({
      ...view,
      path: "/domains/{domain}",
      answers: { 200: SeenDomain },
      summary: "All that this host knows of one VM",
      run: async ({ call, path: { domain = "" } }) => ok(seenDomain(await call("show", { domain }))),
    }),
    route({
      ...view,
      path: "/domains/{domain}/plan",
      answers: { 200: listOf(PlanRow) },
      summary:
        "What a migration to each host would send, and how long it would take; asked anew at most every 10 s",
      query: z.strictObject({
        nearest: QueryCount.refine((count) => count >= 1, "must be 1 or more")
          .describe("asks the hosts that lack least of the VM, until this many would take it")
          .exactOptional(),
      }),
      run: async ({ call, path: { domain = "" }, query }) => {
        const ask = () => call("plan", { domain, ...query }, { isDetached: true });
        return list({ items: await plans.get(`${query.nearest} ${domain}`, ask) });
      },
    }),
    route({
      ...view,
      path: "/domains/{domain}/vbds/{vbd}/map",
      answers: { 200: VbdMap },
      summary: "Where on a virtual disk each generation wrote last; drawn anew at most every 10 s",
      query: z.strictObject({
        cells: QueryCount.refine((count) => count >= 1 && count <= 2048, "must be 1 to 2048").exactOptional(),
        from: QueryCount.describe("the first byte of the part that is drawn").exactOptional(),
        to: QueryCount.refine((byte) => byte >= 1, "must be 1 or more").exactOptional(),
      }),
      run: async ({ call, path: { domain = "", vbd = "" }, query }) =>
        ok(await call("map", { domain, vbd, ...query })),
    }),
  ];
}

/** The routes that list migrations and events. */
function recordRoutes(list: List): Route[] {
  return [
    route({
      ...view,
      path: "/migrations",
      query: ListQuery,
      answers: { 200: listOf(Migration) },
      summary: "Migrations of this host's VMs, running and past, the newest first",
      run: async ({ call, query }) => {
        const rows = await call("migrations", {});
        const keys = new Map(rows.map((row) => [row.id, newestFirst(row.startedAt, row.id)]));
        return list(partOf(rows, ({ id }) => keys.get(id)!, query));
      },
    }),
    route({
      ...view,
      path: "/migrations/{migration}",
      answers: { 200: Migration },
      summary: "One migration",
      run: async ({ call, path: { migration } }) => {
        const found = (await call("migrations", {})).find(({ id }) => id === migration);
        if (found === undefined)
          throw new HttpError("HTTP_NOT_FOUND", "this host knows no migration with this id");
        return ok(found);
      },
    }),
    route({
      ...view,
      path: "/events",
      answers: { 200: listOf(Happening) },
      summary: "What has happened, the newest first",
      query: z.strictObject({
        host: PathPart.describe("a host's name").exactOptional(),
        domain: PathPart.describe("a VM's name or id").exactOptional(),
        since: z.iso.datetime({ offset: true }).exactOptional(),
        wrong: z.enum(["true", "false"]).exactOptional(),
        limit: ListQuery.shape.limit,
        after: QueryCount.describe("next of the answer before").exactOptional(),
      }),
      run: async ({ call, query: { wrong, after, limit = 100, ...filter } }) => {
        const asked = {
          ...filter,
          limit,
          wrong: wrong === "true",
          ...(after !== undefined && { before: after }),
        };
        const items = await call("events", asked);
        return list({ items, ...(items.length === limit && { next: String(items.at(-1)?.number) }) });
      },
    }),
  ];
}

/** Returns a sort key that puts the newest entry first. */
function newestFirst(startedAt: string | undefined, id: string): string {
  const ms = startedAt === undefined ? 0 : Date.parse(startedAt);
  return `${String(Number.MAX_SAFE_INTEGER - ms).padStart(16, "0")} ${id}`;
}
