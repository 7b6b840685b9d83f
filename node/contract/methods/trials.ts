/** The RPC methods that read a snapshot or a recovery point of a VM: for a backup, or for a test boot. */

import { z } from "zod";
import { DAY_MS, noParams, reference } from "../fields.ts";
import { byHandler, method } from "../method.ts";
import { Backup, TrialNews, TrialReport, TriedCopy } from "../schemas/trials.ts";

/** The caller chooses the id of a backup or test boot, so that it can end one that has not answered yet. */
const id = z.uuid();
const expect = z.string().min(1).max(1000);
const forMs = z
  .int()
  .min(1000)
  .max(7 * DAY_MS);
/** The host with the copy; by default this one. */
const host = reference.exactOptional();
const Nothing = z.strictObject({});

export const trialMethods = {
  /**
   * Serves the VM's disks over NBD, and sends one event when they can be read. Answers after `end-backup`. The data
   * read is valid only if this call succeeds. The backup also ends when the client disconnects.
   */
  backup: method({
    params: z.strictObject({
      id,
      domain: reference,
      point: reference.exactOptional(),
      since: reference.describe("an earlier backup's `point`, or better `point@takenAt`").exactOptional(),
      quiesce: z.boolean().describe("fail unless the guest's file systems are frozen").exactOptional(),
    }),
    event: Backup,
    result: Backup,
    audited: ["point", "since", "quiesce"],
  }),
  "end-backup": method({ params: z.strictObject({ id }), result: Nothing, audited: [] }),
  /**
   * Runs a test boot of a replica. Answers when its temporary guest is gone. Throws TRIAL_FAILED if it did not boot.
   * It shows the guest's console, so another host needs the right to take the VM's data away.
   */
  try: method({
    params: z.strictObject({
      id,
      domain: reference,
      host,
      point: reference.exactOptional(),
      expect: expect.exactOptional(),
      forMs: forMs.exactOptional(),
      bridge: z
        .string()
        .regex(/^[\w.-]{1,15}$/, "must be the name of a bridge")
        .exactOptional(),
    }),
    event: TrialNews,
    result: TrialReport,
    audited: ["host", "point", "expect", "bridge"],
    forwarded: byHandler("start", "migrate"),
  }),
  "end-try": method({
    params: z.strictObject({ id, host }),
    result: Nothing,
    audited: ["host"],
    forwarded: byHandler("start", "migrate"),
  }),
  /** Sets the schedule on which a host runs test boots of its replica. Without `schedule`, removes it. */
  "try-every": method({
    params: z.strictObject({
      domain: reference,
      host,
      schedule: z
        .strictObject({
          everyMs: z
            .int()
            .min(10_000, "at least 10 s")
            .max(365 * DAY_MS),
          expect,
          forMs,
        })
        .exactOptional(),
    }),
    result: TriedCopy,
    audited: ["host", "schedule"],
    forwarded: byHandler("start", "migrate"),
  }),
  /** Lists the last test boots of the replicas on this host, and of the replicas of this host's VMs on other hosts. */
  tried: method({
    params: noParams,
    result: z.array(TriedCopy).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
};
