/** Reports the disks and replicas on this host that do not answer. */

import type { DomainRow } from "../../contract/api.ts";
import type { StatusProblem } from "../../contract/schemas/status.ts";

export function hangingDisks({
  domains,
  hostName: host,
}: {
  domains: readonly Pick<DomainRow, "name" | "hostName" | "hangingDisks">[];
  hostName: string;
}): StatusProblem[] {
  return domains.flatMap(({ name, hostName: owner, hangingDisks: disks = [] }) =>
    disks.map(({ disk, path }): StatusProblem => {
      const what =
        owner === host ? `the disk ${disk} of ${name}` : `the replica of the disk ${disk} of ${name}`;
      return {
        code: "DISK_HANGS",
        isUrgent: true,
        domain: name,
        host,
        says: `${path} on ${host} does not answer; it is ${what}`,
        remedy: `bring back its drive or file server, or thaw its file system; \`dmesg\` on ${host} may name the cause`,
      };
    }),
  );
}
