/** The routes that check a VM's copies, and end its conflicts. */

import { z } from "zod";
import { METHODS } from "../../contract/methods.ts";
import { CheckReport, ResolvedConflicts } from "../../contract/schemas/checks.ts";
import { type Route, route } from "./route.ts";

export function checkRoutes(): Route[] {
  return [
    route({
      verb: "post",
      path: "/domains/{domain}/checks",
      role: "operate",
      summary: "Check and mend the VM's copies on all hosts; answers when all have ended",
      body: z.strictObject({}),
      answers: { 200: CheckReport },
      run: async ({ path: { domain = "" }, call }) => ({
        status: 200,
        body: await call("check", { domain }),
      }),
    }),
    route({
      verb: "post",
      path: "/domains/{domain}/resolve-conflicts",
      role: "operate",
      summary: "End the conflicts that checks have found; only on the VM's host",
      body: METHODS["resolve-conflicts"].params.omit({ domain: true }),
      answers: { 200: ResolvedConflicts },
      run: async ({ path: { domain = "" }, body, call }) => ({
        status: 200,
        body: await call("resolve-conflicts", { domain, ...body }, { isDetached: true }),
      }),
    }),
  ];
}
