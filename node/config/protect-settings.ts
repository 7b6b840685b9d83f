/** The settings by which a host replicates each new VM, as `sojourn protect` would. */

import { z } from "zod";
import { KEEP_MAX } from "../../protocol/limits.ts";
import { parseDuration } from "../system/durations.ts";
import { List, option } from "./setting-types.ts";

const INTERVAL = "must be from 10s to 365d: milliseconds, or a duration such as 1m";
const Interval = z.preprocess(
  (value) => (typeof value === "string" ? (parseDuration(value) ?? value) : value),
  z
    .int(INTERVAL)
    .min(10_000, INTERVAL)
    .max(365 * 24 * 3_600_000, INTERVAL),
);

export const Protect = z.strictObject({
  on: option(List.default([]), {
    description: "hosts that keep a replica of each VM that is created here; this host's own name is skipped",
    reason: "a replica takes disk space on another host, which its operator has to choose",
    placeholder: "hosts",
  }),
  everyMs: option(Interval.default(60_000), {
    description: "how often these hosts get a recovery point, milliseconds or a duration such as 5m",
    reason:
      "as for `sojourn protect`: about a minute of writes is lost with the host, more if replication lags",
    placeholder: "duration",
  }),
  keep: option(z.int().min(1).max(KEEP_MAX).default(1), {
    description: "how many recovery points they keep",
    reason:
      "older recovery points take disk space, and a migration to such a host first copies its disks to keep them",
  }),
});
