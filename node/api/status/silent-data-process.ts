/** Reports a data process that does not answer. Replication, migrations and the disks that it serves then stand still. */

import type { StatusProblem } from "../../contract/api.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import type { ApiDeps } from "../deps.ts";
import { NAMED_MAX } from "../failover/lost-hosts.ts";

/** A restart of the data process normally takes seconds. */
const RESTART_MS_MAX = 60_000;

export async function isDataSilent({
  data,
  dataDownMs,
}: Pick<ApiDeps, "data" | "dataDownMs">): Promise<boolean> {
  try {
    await data().status.usage();
    return false;
  } catch (error) {
    const { code } = nodeErrorOf(error);
    return code === "DATA_PROCESS_SILENT" || (code === "DATA_PROCESS_DOWN" && dataDownMs() > RESTART_MS_MAX);
  }
}

type Facts = {
  isDataSilent?: boolean;
  hostName: string;
  domains: readonly { name: string; hostName: string }[];
};

export function silentDataProcess({
  isDataSilent: isSilent,
  hostName: host,
  domains,
}: Facts): StatusProblem[] {
  if (!isSilent) return [];
  // Other hosts repeat only the problems that name VMs.
  const own = domains.filter(({ hostName }) => hostName === host).map(({ name }) => name);
  return [
    {
      code: "DATA_PROCESS_SILENT",
      isUrgent: true,
      host,
      ...(own.length > 0 && { domains: own.slice(0, NAMED_MAX) }),
      says: `The data process of ${host} does not answer, so replication and migrations there wait, and so do the guests whose disks it serves`,
      remedy: `it may wait for a disk: \`dmesg\` on ${host} may name it. If none hangs, \`systemctl restart sojourn\` there`,
    },
  ];
}
