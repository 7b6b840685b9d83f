/** Asks the daemon for the plan of a migration to the nearest hosts only: in a large cluster, a plan for all is slow. */

import type { Api, PlanRow } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";

/** Daemons of earlier versions refuse the parameter `nearest`. They are asked for the whole plan. */
export async function planNearest(
  client: ControlClient,
  { nearest, ...params }: Api["plan"]["params"],
): Promise<readonly PlanRow[]> {
  if (nearest === undefined) return client.call("plan", params);
  try {
    return await client.call("plan", { ...params, nearest });
  } catch (error) {
    if ((error as { code?: string }).code !== "CONTROL_BAD_PARAMS") throw error;
    return client.call("plan", params);
  }
}
