/** The control API's methods that choose hosts for VMs, and that find the VMs of a drained host. */

import { homeAt } from "../../../protocol/labels.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { Api, ApiHandlers, DomainRow, PlannedMove, PlannedMoves } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { domainRows } from "../domains/domain-rows.ts";
import { homeField } from "../label-rows.ts";
import { domainElsewhere, domainHere, hostCalled, hostNameOf } from "../names.ts";
import { planDrain } from "./drain-plan.ts";
import { divertReplicas, replicaHost } from "./replica-hosts.ts";

const PLAN_TIMEOUT_MS = 120_000;

export function drainHandlers(
  deps: ApiDeps,
): Pick<ApiHandlers, "drain-plan" | "choose-host" | "divert-replicas" | "away-from-home" | "vms-in-use"> {
  const forMembers = new SerialQueue();
  const hostOf = (query: string | undefined): string =>
    query === undefined ? deps.self : hostCalled(deps, query).host;
  return {
    "drain-plan": ({ host, ...request }, { caller }) =>
      // Any member may ask. So make one such plan at a time, and send no data to measure a link.
      caller.kind === "host"
        ? forMembers.run(
            () => planDrain(deps, { ...request, measure: false }),
            AbortSignal.timeout(PLAN_TIMEOUT_MS),
          )
        : planOn(deps, hostOf(host), request),
    "choose-host": async ({ domain, purpose }) => {
      const move = await (purpose === "replica" ? replicaHost(deps, domain) : destination(deps, domain));
      const { name, to, why = "", obstacle = "" } = move;
      if (to === undefined) throw new NodeError("NO_HOST_FITS", { domain: name, reason: obstacle });
      return { ...move, to, why };
    },
    "divert-replicas": (params) => divertReplicas(deps, params),
    "away-from-home": ({ host }) => awayFrom(deps, hostOf(host)),
    "vms-in-use": async () => ({ domains: (await deps.data().status.transfers()).read }),
  };
}

async function planOn(
  deps: ApiDeps,
  host: string,
  params: Api["drain-plan"]["params"],
): Promise<PlannedMoves> {
  if (host === deps.self) return planDrain(deps, params);
  const hostName = hostNameOf(deps, host);
  if (params.measure) throw new NodeError("USAGE", { reason: `--measure only works on ${hostName} itself` });
  return deps.reader.read(host, { method: "drain-plan", params }, PLAN_TIMEOUT_MS);
}

async function destination(deps: ApiDeps, query: string): Promise<PlannedMove> {
  const { id, host } = (await domainElsewhere(deps, query)) ?? {
    id: await domainHere(deps, query),
    host: deps.self,
  };
  const [move] = (await planOn(deps, host, { domains: [id], forecast: false })).domains;
  if (move !== undefined) return move;
  throw new NodeError("NO_HOST_FITS", {
    domain: query,
    reason: `it has just left ${hostNameOf(deps, host)}`,
  });
}

export async function awayFrom(deps: ApiDeps, home: string): Promise<DomainRow[]> {
  const { self, labels } = deps;
  const away = async (): Promise<DomainRow[]> =>
    (await domainRows(deps)).flatMap((row) => {
      const isLeaving = home === self && row.host === self && row.migration !== undefined;
      const found = isLeaving ? labels.comingHome(row.id) : homeAt(labels.ofDomain(row.id, row.host), home);
      return found && row.state !== "gone" ? [{ ...row, home: homeField(deps, found) }] : [];
    });
  // A host that has just booted has not heard yet what became of its VMs.
  await deps.recovery.knowPlacements();
  const owners = new Set((await away()).map(({ host }) => host));
  await Promise.all([...owners].map((host) => labels.compareWith(host)));
  return away();
}
