/** The route that checks a VM's copies. Resolving conflicts has no route: like a restore, it can change VM disks. */

import { z } from "zod";
import { CheckReport } from "../../contract/schemas/checks.ts";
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
        body: await call("check", { domain }, { isDetached: true }),
      }),
    }),
  ];
}
