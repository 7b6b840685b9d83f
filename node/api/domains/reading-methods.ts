/**
 * Read-only RPC methods that only a VM's owner can answer. Users may call them on any host, which forwards the request
 * to the owner. A request that came from another host is never forwarded again.
 */

import type { Api, ApiHandlers, PlanRow } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { AnswerCache } from "../answer-cache.ts";
import type { ApiDeps } from "../deps.ts";
import { type DomainElsewhere, domainElsewhere } from "../names.ts";
import { historyHere, wholeHistory } from "./domain-history.ts";

type Methods = "plan" | "map" | "history";

/** Time limit for a plan. It is long because the VM's host asks all other hosts, but below an HTTP request's 30 s. */
const PLAN_TIMEOUT_MS = 25_000;
const MAP_TIMEOUT_MS = 5_000;
/** How long a plan is cached when another host asks for it. Many hosts may ask for the same one. */
const PLAN_KEPT_MS = 10_000;

/** Returns the handlers of `plan`, `map` and `history` for any VM. `own` are those for VMs on this host. */
export function readingHandlers(
  deps: ApiDeps,
  own: Pick<ApiHandlers, "plan" | "map">,
): Pick<ApiHandlers, Methods> {
  const plans = new AnswerCache(PLAN_KEPT_MS, () => performance.now());
  return {
    plan: async (params, call) => {
      const { domain, measure, nearest } = params;
      const part = nearest === undefined ? {} : { nearest };
      if (call.caller.kind === "host") {
        const answer = async (): Promise<PlanRow[]> =>
          (await own.plan({ domain, ...part }, call)).map(withoutPaths);
        return plans.get(`${nearest} ${domain}`, answer);
      }
      const there = await domainElsewhere(deps, domain);
      if (there === undefined) return own.plan(params, call);
      // A measurement sends data from the VM's host to all others. Only a user of that host may cause this.
      if (measure) throw elsewhere(deps, there);
      return ask(deps, there, { method: "plan", params: part, timeoutMs: PLAN_TIMEOUT_MS });
    },
    map: async ({ domain, ...part }, call) => {
      const there = call.caller.kind === "host" ? undefined : await domainElsewhere(deps, domain);
      if (there === undefined) return own.map({ domain, ...part }, call);
      return ask(deps, there, { method: "map", params: part, timeoutMs: MAP_TIMEOUT_MS });
    },
    history: ({ domain }, { caller }) =>
      caller.kind === "host" ? historyHere(deps, domain) : wholeHistory(deps, domain),
  };
}

async function ask<M extends "plan" | "map">(
  deps: ApiDeps,
  there: DomainElsewhere,
  { method, params, timeoutMs }: { method: M; params: object; timeoutMs: number },
): Promise<Api[M]["result"]> {
  const question = { method, params: { ...params, domain: there.id } };
  return deps.reader.read(there.host, question, timeoutMs);
}

function elsewhere({ peers }: ApiDeps, { name, host }: DomainElsewhere): NodeError {
  return new NodeError("DOMAIN_ELSEWHERE", { domain: name, host: peers.nameOf(host) });
}

/** Removes the paths of image files from a plan's row, because other hosts should not learn them. */
function withoutPaths(row: PlanRow): PlanRow {
  return { ...row, vbds: row.vbds.map(({ origin: _, ...vbd }) => vbd) };
}
