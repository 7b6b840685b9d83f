/**
 * The routes for replication and automatic failover. The VM's own host carries them out. `recover --adopt` has no
 * route: it needs a person who has made sure that the old host is off.
 */

import { z } from "zod";
import { METHODS } from "../../contract/methods.ts";
import { Restarting } from "../../contract/schemas/failover.ts";
import { Protected } from "../../contract/schemas/replication.ts";
import { TriedCopy } from "../../contract/schemas/trials.ts";
import { listOf } from "./lists.ts";
import { type Route, route } from "./route.ts";

/** Call options that let a change finish even if the client disconnects. */
const DETACHED = { isDetached: true } as const;

const Schedule = z.strictObject({
  everySeconds: z
    .int()
    .min(10)
    .max(365 * 86_400)
    .describe("how often the host gets a recovery point; 60 for a new schedule unless given")
    .exactOptional(),
  ...METHODS.protect.params.pick({ keep: true, quiesce: true, bandwidth: true }).shape,
});

export function replicationRoutes({ hostName, now }: { hostName: string; now(): number }): Route[] {
  return [
    route({
      verb: "put",
      path: "/domains/{domain}/replication/{host}",
      role: "operate",
      summary: "Replicate a VM to a host, or change the given options of that host's schedule",
      body: Schedule,
      answers: { 200: Protected },
      run: async ({ path: { domain = "", host = "" }, body: { everySeconds, ...rest }, call }) => {
        const every = everySeconds !== undefined && { everyMs: everySeconds * 1000 };
        return { status: 200, body: await call("protect", { domain, host, ...every, ...rest }, DETACHED) };
      },
    }),
    route({
      verb: "delete",
      path: "/domains/{domain}/replication/{host}",
      role: "operate",
      summary: "End the replication to one host; its replica stays as it is",
      answers: { 200: Protected },
      run: async ({ path: { domain = "", host = "" }, call }) => ({
        status: 200,
        body: await call("unprotect", { domain, host }, DETACHED),
      }),
    }),
    route({
      verb: "delete",
      path: "/domains/{domain}/replication",
      role: "operate",
      summary: "End the replication to all hosts, and automatic failover with it",
      answers: { 200: Protected },
      run: async ({ path: { domain = "" }, call }) => ({
        status: 200,
        body: await call("unprotect", { domain }, DETACHED),
      }),
    }),
    route({
      verb: "put",
      path: "/domains/{domain}/failover",
      role: "operate",
      summary: "Turn automatic failover on, or change its voters",
      body: METHODS.guard.params.omit({ domain: true }),
      answers: { 200: Restarting },
      run: async ({ path: { domain = "" }, body, call }) => ({
        status: 200,
        body: await call("guard", { domain, ...body }, DETACHED),
      }),
    }),
    route({
      verb: "delete",
      path: "/domains/{domain}/failover",
      role: "operate",
      summary: "Turn automatic failover off; the replication goes on",
      answers: { 200: Restarting },
      run: async ({ path: { domain = "" }, call }) => ({
        status: 200,
        body: await call("unguard", { domain }, DETACHED),
      }),
    }),
    route({
      verb: "get",
      path: "/domains/{domain}/trials",
      role: "view",
      summary: "The test boots of the VM's replicas: the schedule and the last result of each",
      answers: { 200: listOf(TriedCopy) },
      run: async ({ path: { domain = "" }, call }) => {
        const { id } = await call("show", { domain });
        const items = (await call("tried", {})).filter((copy) => copy.domain === id);
        return { status: 200, body: { items, answeredBy: hostName, at: new Date(now()).toISOString() } };
      },
    }),
  ];
}
