/** Schemas of metrics for a monitoring system, in the terms of Prometheus. */

import { z } from "zod";

export const MetricFamily = z.strictObject({
  name: z.string().regex(/^sojourn_[a-z0-9_]+$/),
  type: z.enum(["gauge", "counter", "histogram"]),
  help: z.string(),
  samples: z
    .array(
      z.strictObject({
        /** For a histogram: `_bucket`, `_sum` or `_count`. Absent for other metrics. */
        suffix: z.string().exactOptional(),
        labels: z.record(z.string(), z.string()),
        value: z.number(),
      }),
    )
    .readonly(),
});
export type MetricFamily = z.infer<typeof MetricFamily>;
