/** The RPC methods around backups. `backup` itself, which reads the disks, is in `trials.ts`. */

import { z } from "zod";
import { domainParams } from "../fields.ts";
import { question } from "../method.ts";
import { Protection } from "../schemas/protection.ts";

export const backupQuestions = {
  /** Says how up to date the replicas of one of this host's VMs are. A replica's host asks this before a backup. */
  "replication-state": question({
    params: domainParams,
    result: z.array(Protection).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
};
