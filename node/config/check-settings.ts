/** The settings of the scheduled checks of this host's copies. */

import { z } from "zod";
import { parseDuration } from "../system/durations.ts";
import { option, Rate } from "./setting-types.ts";

const DAY_MS = 24 * 3_600_000;
const INTERVAL = "must be from 10s to 365d: milliseconds, or a duration such as 7d; or 0 for never";
const Interval = z.preprocess(
  (value) => (typeof value === "string" ? (parseDuration(value) ?? value) : value),
  z.int(INTERVAL).refine((ms) => ms === 0 || (ms >= 10_000 && ms <= 365 * DAY_MS), INTERVAL),
);

export const Check = z.strictObject({
  everyMs: option(Interval.default(30 * DAY_MS), {
    description:
      "how often this host checks each copy that it stores, milliseconds or a duration such as 7d; 0 for never",
    reason: "30 days, as is usual for the scrubs of ZFS and btrfs",
    placeholder: "duration",
  }),
  bytesPerSecond: option(Rate.default(32 << 20), {
    description: "how fast the scheduled checks read, all together; `sojourn check` is not limited",
    reason: "leaves most of a hard disk's speed to the guests, and reads 79 TiB in 30 days",
    placeholder: "size",
  }),
});
export type CheckSettings = z.infer<typeof Check>;
