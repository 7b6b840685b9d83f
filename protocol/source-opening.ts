/** How the source opens a migration, and what it does when a destination accepts. */

import { ProtocolError } from "./errors.ts";
import { PROTOCOL_VERSION } from "./limits.ts";
import type { Answer, SourceContext, SourceEffect, SourceStep } from "./source-state.ts";

export function begin({ migration, generation, domain, dataBytes }: SourceContext): SourceEffect {
  return {
    type: "send",
    message: { type: "begin", version: PROTOCOL_VERSION, migration, generation, domain, dataBytes },
  };
}

/**
 * Handles the destination's first `accept`, or one after its daemon was restarted. In both cases, the source has to
 * find out from the start what to send.
 */
export function accepted(attempt: number, accept: Answer<"accept">, context: SourceContext): SourceStep {
  if (accept.version !== PROTOCOL_VERSION) {
    throw new ProtocolError({
      code: "PROTOCOL_VERSION_MISMATCH",
      ours: PROTOCOL_VERSION,
      theirs: accept.version,
    });
  }
  if (accept.copies.length !== context.domain.vbds.length) {
    throw new ProtocolError({
      code: "PROTOCOL_BAD_FIELD",
      field: "accept.copies",
      reason: "the list does not have one entry per disk",
    });
  }
  const { session, copies } = accept;
  return [
    {
      phase: "reconciling",
      attempt,
      session,
      copies,
      trip: undefined,
      scans: new Set(),
      descents: new Map(),
    },
    // Tracking starts before the first block or digest is read, so no later write is missed.
    [{ type: "start-tracking", attempt }],
  ];
}
