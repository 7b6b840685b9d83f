/** The turn of a host that is drained already also fetches the VMs that are away. This foresees a rule that bars one. */

import { toType } from "../../../protocol/command-text.ts";
import { labelObstacle, lackedLabels, requiredAt } from "../../../protocol/labels.ts";
import type { Objection } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import { awayFrom } from "../drain/drain-methods.ts";

export async function barredReturns(deps: ApiDeps): Promise<Objection[]> {
  const { self, hostName, labels } = deps;
  const present = labels.ofHost(self).labels;
  const away = (await awayFrom(deps, self)).filter(({ host }) => host !== self);
  return away.flatMap(({ id, name, host, hostName: there }) => {
    const requires = requiredAt(labels.ofDomain(id, host), self);
    const lack = labelObstacle(present, requires);
    if (lack === undefined) return [];
    const label = toType`sojourn label --host ${lackedLabels(present, requires)}`;
    const release = toType`sojourn label ${name} --no-home`;
    return {
      verdict: "refuse",
      says: `${name} could not return to ${hostName}: ${lack}`,
      remedy: `type ${label} on ${hostName}, or let the VM stay: ${release} on ${there}`,
    };
  });
}
