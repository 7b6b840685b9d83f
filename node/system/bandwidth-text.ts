/** Describes a bandwidth limit, for the command line and the page. */

import type { Schedule } from "../../protocol/messages.ts";
import { formatSize } from "./sizes.ts";

/** Returns "5MiB/s from 8:00 to 18:00, otherwise 50MiB/s". */
export function bandwidthText(rules: Readonly<NonNullable<Schedule["bandwidth"]>>): string {
  if (rules.length === 0) return "as much as the network takes";
  return rules
    .map(({ bytesPerSecond, hours }) => {
      const rate = `${formatSize(bytesPerSecond)}/s`;
      return hours === undefined ? rate : `${rate} from ${hours.from}:00 to ${hours.to}:00`;
    })
    .join(", otherwise ");
}
