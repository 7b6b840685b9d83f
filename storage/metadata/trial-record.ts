/** Says when this host's replicas had their last test boot, with what result, and how often that is repeated. */
import { z } from "zod";

const Text = z.string().max(1 << 16);

const TrialSchedule = z.object({ everyMs: z.int().min(1), expect: Text, forMs: z.int().min(1) });
export type TrialSchedule = z.infer<typeof TrialSchedule>;

export const TrialRecord = z.object({
  domain: z.string().min(1).max(256),
  schedule: z.exactOptional(TrialSchedule),
  /** The result of the last test boot that used the replica's newest recovery point and waited for an expected text. */
  last: z.exactOptional(z.object({ atMs: z.number(), point: Text, hasBooted: z.boolean(), reason: Text })),
  /** Why the last scheduled test boot could not be started. */
  problem: z.exactOptional(Text),
});
export type TrialRecord = z.infer<typeof TrialRecord>;
