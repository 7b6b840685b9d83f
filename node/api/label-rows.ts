/** Returns labels, rules and maintenance as fields of the control API's rows. Empty ones are left out. */

import type { Home } from "../../protocol/labels.ts";
import type { DomainLabelFields, HostLabelFields } from "../contract/api.ts";
import type { ApiDeps } from "./deps.ts";
import { hostNameOf } from "./names.ts";

export function hostLabelFields(deps: ApiDeps, host: string): HostLabelFields {
  const { labels, maintenance } = deps.labels.ofHost(host);
  const fields = Object.keys(labels).length > 0 ? { labels } : {};
  if (maintenance === undefined) return fields;
  const { sinceMs, ...begun } = maintenance;
  return { ...fields, maintenance: { since: new Date(sinceMs).toISOString(), ...begun } };
}

export function domainLabelFields(deps: ApiDeps, domain: string, owner: string): DomainLabelFields {
  const { labels, requires, group, home } = deps.labels.ofDomain(domain, owner);
  return {
    ...(Object.keys(labels).length > 0 && { labels }),
    ...(Object.keys(requires).length > 0 && { requires }),
    ...(group !== undefined && { group }),
    ...(home && { home: homeField(deps, home) }),
  };
}

export function homeField(deps: ApiDeps, home: Home): NonNullable<DomainLabelFields["home"]> {
  const { host, untilMs, wasRunning, wasDrained } = home;
  return {
    host,
    hostName: hostNameOf(deps, host),
    until: new Date(untilMs).toISOString(),
    ...(wasRunning && { wasRunning }),
    ...(wasDrained && { wasDrained }),
  };
}
