/** Finds the late replicas of this host's VMs, for `status` and the metrics. */

import type { DomainRow, Want } from "../../contract/api.ts";
import { roughly } from "../words.ts";

/** Reports replicas that lag behind their schedule. That is urgent if points fail, and the VM has failover. */
export function lateCopies({ domains }: { domains: readonly DomainRow[] }): Want[] {
  return domains.flatMap(({ name, state, hostName, restart, migration, protection = [] }) =>
    protection.flatMap(({ hostName: copyHost, point, late, isFailing }): Want[] => {
      // Do not report a slow first copy, or the slow last recovery point of a VM that is off, unless sending has
      // failed.
      if (late === undefined || (!isFailing && (point === undefined || state !== "running"))) return [];
      const age = point === undefined ? "is not made yet" : `is ${roughly(point.ageSeconds)} old`;
      // A migration only pauses the points.
      const isUrgent = isFailing === true && restart !== undefined && migration === undefined;
      const risk =
        isUrgent && point !== undefined ? ", and a failover to it would lose all writes since" : "";
      return [
        {
          code: "COPY_LATE",
          isUrgent,
          domain: name,
          host: hostName,
          says: `The replica of ${name} on ${copyHost} ${age}${risk}: ${late}`,
        },
      ];
    }),
  );
}
