/** Holds a daemon's work at a fault point. */

import { readFileSync, statSync } from "node:fs";
import type { FaultPoint } from "../../../node/errors/fault-points.ts";
import type { ClusterHost } from "../../harness/cluster.ts";

const STALL_MS = 120_000;

export type Stall = { isReached(): boolean; release(): Promise<void> };

type Site = {
  host(name: string): ClusterHost;
  call(host: string, method: "arm-fault", params: { point: string; action: string }): Promise<unknown>;
};

/** Makes the host's daemon wait when it next reaches the fault point. */
export async function stallAt(site: Site, host: string, point: FaultPoint): Promise<Stall> {
  const { logPath } = site.host(host);
  const logStart = statSync(logPath).size;
  await site.call(host, "arm-fault", { point, action: `stall:${STALL_MS}` });
  const fires = (line: string): boolean => line.includes("fault point fires") && line.includes(point);
  return {
    isReached: () => readFileSync(logPath).toString("utf8", logStart).split("\n").some(fires),
    async release() {
      if (site.host(host).isUp) await site.call(host, "arm-fault", { point, action: "release" });
    },
  };
}
