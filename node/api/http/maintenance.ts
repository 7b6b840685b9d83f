/** The routes of rolling maintenance. A run reboots hosts, so starting one needs a role of its own. */

import { z } from "zod";
import { METHODS } from "../../contract/methods.ts";
import { type Route, route } from "./route.ts";

export function maintenanceRoutes(): Route[] {
  return [
    route({
      verb: "get",
      path: "/maintenance",
      role: "view",
      summary: "The maintenance runs that are not over; if there is none, the last one",
      answers: { 200: METHODS["maintenance-runs"].result },
      run: async ({ call }) => ({ status: 200, body: await call("maintenance-runs", {}) }),
    }),
    route({
      verb: "post",
      path: "/maintenance/plan",
      role: "operate",
      summary: "What a maintenance run would do, and what keeps it from starting",
      body: METHODS["maintain-plan"].params,
      answers: { 200: METHODS["maintain-plan"].result },
      run: async ({ body, call }) => ({
        status: 200,
        body: await call("maintain-plan", body, { isDetached: true }),
      }),
    }),
    route({
      verb: "post",
      path: "/maintenance",
      role: "maintain",
      summary: "Start or resume a run that services the hosts one after the other",
      body: METHODS.maintain.params,
      answers: { 202: METHODS.maintain.result },
      run: async ({ body, call }) => ({
        status: 202,
        body: await call("maintain", body, { isDetached: true }),
      }),
    }),
    route({
      verb: "post",
      path: "/maintenance/end",
      role: "operate",
      summary: "End the maintenance run; a running hook finishes, and the VMs return",
      body: z.strictObject({}),
      answers: { 200: METHODS["end-maintain"].result },
      run: async ({ call }) => ({ status: 200, body: await call("end-maintain", {}, { isDetached: true }) }),
    }),
  ];
}
