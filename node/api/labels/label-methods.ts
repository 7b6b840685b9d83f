/** The control API's methods that change labels, rules and a host's maintenance state. */

import { homesOf, LABELS_MAX, type Labels, withHomes } from "../../../protocol/labels.ts";
import { isFinished } from "../../../protocol/maintain/runs.ts";
import type { Api, ApiHandlers, Caller, HostLabelFields } from "../../contract/api.ts";
import { callerName } from "../../contract/caller-name.ts";
import { METHODS } from "../../contract/methods.ts";
import { knownPart } from "../../control/commands/command-sender.ts";
import { USER_LENGTH_MAX } from "../../control/labels/signed-labels.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { domainLabelFields, hostLabelFields } from "../label-rows.ts";
import { domainHere, hostCalled } from "../names.ts";

export function labelHandlers(deps: ApiDeps): Pick<ApiHandlers, "label" | "label-host" | "maintenance"> {
  return {
    label: (params) => labelDomain(deps, params),
    "label-host": async ({ labels }) => {
      await deps.labels.changeHost((host) => ({ ...host, labels: changed(host.labels, labels) }));
      await deps.labels.tellAll(deps.self);
      return hostLabelFields(deps, deps.self);
    },
    maintenance: ({ host: query, on, run }, { caller }) => {
      // Another host may neither pass the command on, nor speak for a rolling maintenance.
      if (caller.kind === "host") return setMaintenance(deps, { on, caller });
      const host = query === undefined ? deps.self : hostCalled(deps, query).host;
      return host === deps.self
        ? setMaintenance(deps, { on, run, caller })
        : setThere(deps, host, { on, caller });
    },
  };
}

async function labelDomain(deps: ApiDeps, params: Api["label"]["params"]): Promise<Api["label"]["result"]> {
  const domain = await domainHere(deps, params.domain);
  const { name } = (await deps.metadata.domains.get(domain))!;
  const isHere = await deps.labels.changeDomain(domain, (before) => {
    const { group = before.group } = params;
    const next = {
      labels: changed(before.labels, params.labels),
      requires: changed(before.requires, params.requires),
      ...(group && { group }),
      ...(before.backup && { backup: before.backup }),
    };
    return withHomes(next, params.home === null ? [] : homesOf(before));
  });
  // The VM has just left. The next attempt names its new host.
  if (!isHere) return labelDomain(deps, params);
  await deps.labels.tellAll(domain);
  return { domain, name, ...domainLabelFields(deps, domain, deps.self) };
}

function changed(labels: Labels, changes: Readonly<Record<string, string | null>> = {}): Labels {
  const entries = Object.entries({ ...labels, ...changes }).filter(
    (entry): entry is [string, string] => entry[1] !== null,
  );
  if (entries.length <= LABELS_MAX) return Object.fromEntries(entries);
  const reason = `that would be ${entries.length} labels, and ${LABELS_MAX} is the most; KEY- removes one`;
  throw new NodeError("USAGE", { reason });
}

type Wish = { on: boolean; run?: string | undefined; caller: Caller };

async function setMaintenance(deps: ApiDeps, { on, run, caller }: Wish): Promise<HostLabelFields> {
  const { labels, self } = deps;
  const before = labels.ofHost(self);
  const { turn } = deps.maintain.store.own;
  // A run that was ended may have given up before it could end the maintenance.
  const leftRun = turn !== undefined && isFinished(turn) ? turn.run : undefined;
  await labels.changeHost((host) => {
    const { maintenance, ...plain } = host;
    if (!on) return [undefined, run, leftRun].includes(maintenance?.run) ? plain : host;
    const begun = maintenance ?? { sinceMs: Date.now(), by: callerName(caller).slice(0, USER_LENGTH_MAX) };
    return { ...plain, maintenance: { ...begun, ...(run !== undefined && { run }) } };
  });
  // Do not wait for silent members: the host may be shutting down. A plan asks its destinations anyway.
  if (labels.ofHost(self) !== before) void labels.tellAll(self);
  return hostLabelFields(deps, self);
}

async function setThere(deps: ApiDeps, host: string, { on, caller }: Wish): Promise<HostLabelFields> {
  const answer = await deps.commands.send(host, {
    method: "maintenance",
    params: { on },
    by: callerName(caller),
  });
  return knownPart(METHODS.maintenance.result, answer);
}
