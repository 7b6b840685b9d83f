/** The questions about domains that restart by themselves when their host is lost. */

import { z } from "zod";
import { PATIENCE_MAX, VOTERS_MAX } from "../../../protocol/guard/claim.ts";
import { domainParams, reference } from "../fields.ts";
import { method } from "../method.ts";
import { Restarting } from "../schemas/failover.ts";

const PATIENCE = `patience is a whole number from 1 to ${PATIENCE_MAX}`;

export const failoverMethods = {
  /**
   * Turns on automatic restarts: the domain boots on another host when its own is lost. Chooses a host for a fresh copy if
   * there is none. If restarts are on already, absent parameters keep their values.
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
  }),
  /** Turns automatic restarts off. The copies still get points. */
  unguard: method({ params: domainParams, result: Restarting, audited: [] }),
};
