/** Reports how much of their monthly limits this host and its relays have used. */

import type { RelayQuota, StatusProblem } from "../../contract/api.ts";
import { quotaWords } from "../../contract/network-words.ts";
import { formatSize } from "../../system/sizes.ts";
import { hostNameOf } from "../names.ts";
import type { WayDeps } from "./way-rows.ts";

const WARNING_SHARE = 0.8;

/** Leaves out relays that have no limit. */
export async function relayQuotas(deps: WayDeps): Promise<RelayQuota[]> {
  const { self, reach } = deps;
  const relays = new Set([self, ...reach.usedRelays()]);
  const quotas = [...relays].map(async (relay) => {
    const quota = relay === self ? reach.usage.quota : (await reach.termsOf(relay))?.quota;
    return quota === undefined ? [] : [{ hostName: hostNameOf(deps, relay), ...quota }];
  });
  return (await Promise.all(quotas)).flat();
}

export function fullRelays({ relays = [] }: { relays?: readonly RelayQuota[] }): StatusProblem[] {
  return relays
    .filter(({ monthBytes, bytesMax }) => monthBytes >= bytesMax * WARNING_SHARE)
    .map((quota) => {
      const { hostName, monthBytes, bytesMax, diskBytesMax } = quota;
      const stop = (what: string, bytes: number): string =>
        `${what} ${monthBytes < bytes ? `stop at ${formatSize(bytes)}` : "have stopped"}`;
      const hasFrames = diskBytesMax < bytesMax;
      const frames = hasFrames ? `, and ${stop("the networks' frames", bytesMax)}` : "";
      const move =
        hasFrames && monthBytes < diskBytesMax ? "; or move relayed VMs back to their LAN's site now" : "";
      return {
        code: "RELAY_LIMIT",
        isUrgent: false,
        host: hostName,
        says: `${quotaWords(quota)}: ${stop("migrations and replication through it", diskBytesMax)}${frames}`,
        remedy: `raise relay.bytesPerMonthMax in the config.json of ${hostName}, and restart its daemon${move}`,
      };
    });
}
