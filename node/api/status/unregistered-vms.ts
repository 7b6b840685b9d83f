/** Reports the VMs of libvirt and Xen that are not registered: nothing moves, replicates or backs them up. */

import { toType } from "../../../protocol/command-text.ts";
import type { MemberRow, StatusProblem } from "../../contract/api.ts";
import type { Inventory } from "../../contract/schemas/hosts.ts";
import { named } from "../words.ts";

type Facts = {
  members: readonly MemberRow[];
  inventories?: ReadonlyMap<string, Inventory>;
  isSingleCopy(domain: string): boolean;
};

export function unregisteredVms({ members, inventories, isSingleCopy }: Facts): StatusProblem[] {
  return members.flatMap(({ host, hostName }): StatusProblem[] => {
    const vms = inventories?.get(host)?.unregistered.filter(({ uuid }) => !isSingleCopy(uuid)) ?? [];
    const [first] = vms;
    if (first === undefined) return [];
    const isOnly = vms.length === 1;
    const mute = toType`sojourn status --mute ${isOnly ? first.name : "VM"}`;
    return [
      {
        code: "DOMAIN_UNREGISTERED",
        isUrgent: false,
        host: hostName,
        says: `${named(vms.map(({ name }) => name))} on ${hostName} ${isOnly ? "is" : "are"} not registered, so Sojourn neither moves nor replicates ${isOnly ? "it" : "them"}`,
        remedy: `\`sojourn create --all\` on ${hostName} registers ${isOnly ? "it" : "them"}; if that is not wanted, ${mute}`,
      },
    ];
  });
}
