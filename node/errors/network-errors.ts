/** Errors of `sojourn network`. */

import { entry } from "./error-entry.ts";

export const NETWORK_ERRORS = {
  NETWORK_UNKNOWN: entry<{ network: string; nearest?: string }>(
    1,
    "The cluster has no network of this name.",
    ({ network, nearest }) =>
      `there is no network "${network}"${nearest === undefined ? "" : `; did you mean "${nearest}"?`}`,
    () => "`sojourn network list` shows the networks",
  ),
  NETWORK_EXISTS: entry<{ network: string }>(
    1,
    "The cluster has a network of this name already.",
    ({ network }) => `there is a network ${network} already; nothing was changed`,
    () => "`sojourn network attach NAME --lan BRIDGE` attaches another host to its LAN",
  ),
  NETWORK_UNCHANGED: entry<{ network: string; host: string; reason: string; remedy: string }>(
    1,
    "A network cannot be created, changed or removed as asked. The host's own network is as it was.",
    ({ network, host, reason }) =>
      `${host} cannot set up or change the network ${network}: ${reason}; nothing was changed`,
    ({ remedy }) => remedy,
  ),
} as const;
