/** Reports the paths of this host's replicas that lead to other data by now (architecture.md rule 11). */

import type { DomainRow } from "../../contract/api.ts";
import type { StatusProblem } from "../../contract/schemas/status.ts";

export function foreignPaths({
  domains,
  hostName: host,
}: {
  domains: readonly Pick<DomainRow, "name" | "foreignPaths">[];
  hostName: string;
}): StatusProblem[] {
  return domains.flatMap(({ name, foreignPaths: paths = [] }) =>
    paths.map(({ disk, path, reason, isForgotten }): StatusProblem => {
      const fate = isForgotten ? "has forgotten that path" : "leaves it alone";
      const remedy = isForgotten
        ? `nothing: the disk has got another file on ${host}, and this note ends after a week`
        : `if a drive has only changed its name, let the path lead to it again. Otherwise the next recovery point or migration to ${host} forgets the path, and copies the disk to a new file`;
      const says = `${path} on ${host} was the disk ${disk} of ${name}, but ${reason}; Sojourn ${fate}`;
      return { code: "PATH_FOREIGN", isUrgent: false, domain: name, host, says, remedy };
    }),
  );
}
