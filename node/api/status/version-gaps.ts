/** Reports the hosts that do not work together with this one, because one of the two is too old. */

import type { VersionGap } from "../../../protocol/versions.ts";
import type { StatusProblem } from "../../contract/api.ts";
import { gapRemedy, gapText } from "../../errors/peer-errors.ts";
import { named } from "../words.ts";

export function versionGaps({ gaps = [] }: { gaps?: readonly VersionGap[] }): StatusProblem[] {
  // This host may be too old for many others.
  return [...Map.groupBy(gaps, ({ older, oldest }) => `${older} ${oldest}`).values()].map((same) => {
    const gap = same[0]!;
    return {
      code: "HOST_TOO_OLD",
      isUrgent: true,
      host: gap.older,
      says: `${gapText(gap)}, so it exchanges no VM, replica or job with ${named(same.map(({ newer }) => newer))}`,
      remedy: gapRemedy(gap),
    };
  });
}
