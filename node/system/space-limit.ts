/** Explains a write that failed because of a quota or a file size limit, although the disk may have space. */

import { readFileSync } from "node:fs";
import { quietly } from "../../protocol/errors.ts";
import type { SpaceLimit } from "../../storage/errors.ts";
import { formatSize } from "./sizes.ts";

export type Explanation = { reason: string; remedy: string };

/** Explains which quota or size limit a write has hit, and the remedy. `limits`: the text of `/proc/self/limits`. */
export function whyNoSpace(limit: SpaceLimit, limits = limitsOfThisProcess()): Explanation {
  if (limit === "EDQUOT") {
    return {
      reason: "the disk quota of the daemon's user is used up",
      remedy: "`repquota -a` lists the quotas, and `setquota` raises one",
    };
  }
  const [, bytes] = /^Max file size +(\d+) /m.exec(limits) ?? [];
  if (bytes === undefined) {
    return {
      reason: "the file system does not support a file of that size",
      remedy: "keep the disks on another file system: `df -T` says which kind this one is",
    };
  }
  return {
    reason: `the daemon may not write files of more than ${formatSize(Number(bytes))}`,
    remedy:
      "restart it without that limit: `ulimit -f unlimited` before `sojourn up`, or `LimitFSIZE=infinity` in its unit (`systemctl edit sojourn`)",
  };
}

function limitsOfThisProcess(): string {
  return quietly(() => readFileSync("/proc/self/limits", "latin1")) ?? "";
}
