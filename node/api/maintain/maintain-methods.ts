/** The control API's methods for rolling maintenance. */

import type { Api, ApiHandlers, Caller, MaintenanceRun } from "../../contract/api.ts";
import { callerName } from "../../contract/caller-name.ts";
import { isOver, isRefusal, objectionsIn } from "../../contract/maintain-words.ts";
import type { maintainMethods } from "../../contract/methods/maintain.ts";
import { NodeError } from "../../errors/errors.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import type { ApiDeps } from "../deps.ts";
import { hostCalled, hostNameOf } from "../names.ts";
import { outlookOf } from "./outlook.ts";
import { planRun } from "./run-plan.ts";
import { runFacts, runRows } from "./run-rows.ts";

export function maintainHandlers(deps: ApiDeps): Pick<ApiHandlers, keyof typeof maintainMethods> {
  return {
    "maintain-plan": async (request) => (await planRun(deps, request)).plan,
    maintain: (request, { caller }) => startRun(deps, request, caller),
    "maintenance-runs": ({ run }) => {
      const rows = runRows(runFacts(deps));
      if (run !== undefined) return rows.filter(({ id }) => id === run);
      return rows.every(isOver) ? rows.slice(0, 1) : rows.filter((row) => !isOver(row));
    },
    "end-maintain": () => endRuns(deps),
    "maintain-outlook": (params, { caller }) =>
      outlookOf(deps, params, caller.kind === "host" ? caller.host : deps.self),
    "maintain-order": async ({ order }, { caller }) => {
      if (caller.kind !== "host")
        throw new NodeError("USAGE", { reason: "only another host can give an order" });
      await deps.maintain.orders.accept({ order, by: caller.host });
      return {};
    },
  };
}

type Booting = Pick<ApiHandlers, "create" | "start" | "migrate">;

/** Makes the handlers refuse to put a guest on a host that may reboot at any moment. */
export function sparingServicedHosts<Handlers extends Booting>(deps: ApiDeps, handlers: Handlers): Handlers {
  const refuse = (host: string): void => {
    if (deps.maintain.isGoingDown(host))
      throw new NodeError("HOST_SERVICED", { host: hostNameOf(deps, host) });
  };
  const sparing: Booting = {
    create: async (params, call) => {
      refuse(deps.self);
      return handlers.create(params, call);
    },
    start: async (params, call) => {
      refuse(deps.self);
      return handlers.start(params, call);
    },
    migrate: async (params, call) => {
      const serviced = deps.maintain.link.others().filter((host) => deps.maintain.isGoingDown(host));
      if (serviced.length > 0) refuse(hostCalled(deps, params.to).host);
      return handlers.migrate(params, call);
    },
  };
  return { ...handlers, ...sparing };
}

async function startRun(
  deps: ApiDeps,
  { accepted, ...request }: Api["maintain"]["params"],
  caller: Caller,
): Promise<MaintenanceRun> {
  const { link, orders } = deps.maintain;
  const { plan, order } = await planRun(deps, request);
  const remedy = "`sojourn maintain --dry-run` shows the plan";
  const objections = objectionsIn(plan);
  const refusal = objections.find(isRefusal);
  if (refusal !== undefined)
    throw new NodeError("MAINTAIN_REFUSED", { reason: refusal.says, remedy: refusal.remedy ?? remedy });
  const unseen = objections.find(({ risk }) => risk !== undefined && accepted?.includes(risk) === false);
  if (unseen !== undefined)
    throw new NodeError("MAINTAIN_REFUSED", { reason: `the plan has a new risk: ${unseen.says}`, remedy });
  const silent = (host: string): NodeError =>
    new NodeError("MAINTAIN_REFUSED", { reason: `${hostNameOf(deps, host)} does not answer`, remedy });
  await orders.give(order, async (host) => {
    if ((await link.compareWith(host)) !== "answered") throw silent(host);
    const command = {
      method: "maintain-order",
      params: { order: order.id },
      by: callerName(caller),
    } as const;
    await deps.commands.send(host, command).catch((error: unknown) => {
      // Nothing is in doubt: an order that does not start has no effect.
      throw nodeErrorOf(error).code === "COMMAND_UNANSWERED" ? silent(host) : error;
    });
  });
  return runRows(runFacts(deps)).find(({ id }) => id === order.run)!;
}

async function endRuns(deps: ApiDeps): Promise<Api["end-maintain"]["result"]> {
  const { link, orders } = deps.maintain;
  const compareWith = (hosts: readonly string[]) => Promise.all(hosts.map((host) => link.compareWith(host)));
  // End the known runs without delay. Then look for runs that this host has not heard of.
  const known = await orders.end();
  const others = link.others();
  let kinds = await compareWith(others);
  const learnt = await orders.end();
  if (learnt.length > 0) kinds = await compareWith(others);
  const ended = [...known, ...learnt];
  const runs = runRows(runFacts(deps)).filter((run) => ended.includes(run.id) || !isOver(run));
  return {
    runs,
    unheard: others.filter((_, index) => kinds[index] === "silent").map((host) => hostNameOf(deps, host)),
  };
}
