/** The RPC methods for automatic failover. */

import { z } from "zod";
import { PATIENCE_MAX, VOTERS_MAX } from "../../../protocol/failover/claim.ts";
import { domainParams, reference } from "../fields.ts";
import { method, TO_OWNER } from "../method.ts";
import { Restarting } from "../schemas/failover.ts";

const PATIENCE = `patience is a whole number from 1 to ${PATIENCE_MAX}`;

export const failoverMethods = {
  /**
   * Turns automatic failover on: the VM boots on another host when its own is lost. Chooses a host for a replica if
   * there is none. If failover is on already, absent parameters keep their values.
   */
  guard: method({
    params: z.strictObject({
      domain: reference,
      witnesses: z
        .array(reference)
        .max(VOTERS_MAX - 2, `at most ${VOTERS_MAX - 2} witnesses vote`)
        .exactOptional(),
      patience: z.int(PATIENCE).min(1, PATIENCE).max(PATIENCE_MAX, PATIENCE).exactOptional(),
    }),
    result: Restarting,
    audited: ["witnesses", "patience"],
    forwarded: TO_OWNER,
  }),
  /** Turns automatic failover off. Replication continues. */
  unguard: method({ params: domainParams, result: Restarting, audited: [], forwarded: TO_OWNER }),
};
