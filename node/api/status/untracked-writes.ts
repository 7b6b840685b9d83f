/** Names the copies that a migration would have to compare, because some writes of their VM were not tracked. */

import type { DomainRow, StatusProblem } from "../../contract/api.ts";
import { named } from "../words.ts";

export function untrackedWrites({ domains }: { domains: readonly DomainRow[] }): StatusProblem[] {
  return domains.flatMap(({ name, hostName, untrusted, replicas, protection = [] }): StatusProblem[] => {
    if (untrusted === undefined) return [];
    // A first visit compares nothing. Nor does one to a recovery point since which all writes are known.
    const compared = replicas
      .map((copy) => copy.hostName)
      .filter((host) => !protection.some((each) => each.hostName === host && each.behindBytes !== undefined));
    if (compared.length === 0) return [];
    const hosts = compared.length === 1 ? named(compared) : `any of ${named(compared)}`;
    return [
      {
        code: "TRACKER_NOT_TRUSTED",
        isUrgent: false,
        domain: name,
        host: hostName,
        says: `The next migration of ${name} to ${hosts} compares the whole disk: ${untrusted}`,
      },
    ];
  });
}
