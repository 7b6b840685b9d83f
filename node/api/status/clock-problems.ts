/** Reports wrong clocks for `status`. A host refuses the records of another host whose clock is far ahead. */

import type { StatusProblem } from "../../contract/api.ts";
import { named, roughly } from "../words.ts";

export type ClockFacts = {
  /** Whether this host's clock has been set, that is, shows a plausible date. */
  isSet: boolean;
  /** Hosts whose records this host rejects because their clocks are too far ahead. */
  ahead: readonly { host: string; hostName: string; seconds: number }[];
};

const SET_IT = "`timedatectl set-ntp true`";

export function wrongClocks({
  hostName,
  now,
  clock = { isSet: true, ahead: [] },
}: {
  hostName: string;
  now: Date;
  clock?: ClockFacts;
}): StatusProblem[] {
  const problems: StatusProblem[] = [];
  if (!clock.isSet) {
    problems.push({
      code: "CLOCK_WRONG",
      isUrgent: false,
      host: hostName,
      says: `The clock of ${hostName} was never set: it shows ${now.toISOString().slice(0, 10)}. Until it is, dates there are wrong, and its invitations will expire at once`,
      remedy: `${SET_IT} on ${hostName}`,
    });
  }
  if (clock.ahead.length > 0) {
    const names = named(clock.ahead.map((each) => each.hostName));
    const least = Math.min(...clock.ahead.map(({ seconds }) => seconds));
    const isOne = clock.ahead.length === 1;
    problems.push({
      code: "CLOCK_WRONG",
      isUrgent: true,
      host: hostName,
      says: `The clock${isOne ? "" : "s"} of ${names} ${isOne ? "is" : "are"} at least ${roughly(least)} ahead of that of ${hostName}, so ${hostName} does not see ${isOne ? "its" : "their"} VMs`,
      remedy: `\`date\` on each host says which clock is wrong; ${SET_IT} there sets it`,
    });
  }
  return problems;
}
