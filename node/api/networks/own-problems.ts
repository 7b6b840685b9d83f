/** Finds the network problems that only a VM's own host can know. It tells them to the other hosts' `status`. */

import { toType } from "../../../protocol/command-text.ts";
import type { StatusProblem } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import { named } from "../words.ts";
import { lanRisks } from "./failover-risks.ts";
import { about } from "./network-problems.ts";

export async function ownNetworkProblems(
  deps: ApiDeps,
  domains: readonly { id: string; name: string }[],
): Promise<StatusProblem[]> {
  const host = deps.hostName;
  const orphans = Map.groupBy(
    await deps.networks.orphans(),
    ({ bridge, isRunning }) => `${bridge} ${isRunning}`,
  );
  const removed = [...orphans.values()].map((all): StatusProblem => {
    const { name, mac, bridge, isRunning } = all[0]!;
    const subject = about(all);
    const restart = isRunning ? "stop the VM; " : "";
    return {
      code: "NETWORK_REMOVED",
      isUrgent: isRunning,
      host,
      ...subject,
      says: `The network ${bridge} is gone from ${host}, so ${named(subject.domains)} ${isRunning ? "cannot be reached there" : "cannot start"}`,
      remedy: `${toType`sojourn network create ${bridge}`}, with its former options, brings it back; or ${restart}${toType`sojourn set ${name} --nic ${mac}=BRIDGE`} moves the card`,
    };
  });
  const risks = [...Map.groupBy(lanRisks(deps, domains), ({ says }) => says)].map(
    ([says, all]): StatusProblem => {
      const subject = about(all);
      const { remedy } = all[0]!;
      return {
        code: "RESTART_WITHOUT_LAN",
        isUrgent: false,
        host,
        ...subject,
        says: `${named(subject.domains)} ${says}`,
        remedy,
      };
    },
  );
  return [...removed, ...risks];
}
