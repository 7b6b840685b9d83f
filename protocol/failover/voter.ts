/** How a host answers requests for a lease, polls, and calls for votes. */

import type { HostId } from "../messages.ts";
import { compareClaims } from "./claim.ts";
import { type Answer, type Guarded, type Request, timesIn } from "./state.ts";

type Asked = { readonly from: HostId; readonly request: Request; readonly nowMs: number };

/** Answers a request. The caller has passed the request's claim to `learn` already. */
export function answerOf(state: Guarded, asked: Asked): { state: Guarded; answer: Answer } {
  const { claim, isBlank } = state.record;
  const isOutdated = compareClaims(asked.request.claim, claim) < 0;
  const agreed = isOutdated || isBlank ? undefined : agree(state, asked);
  const { promised } = (agreed ?? state).record;
  const answer = { isYes: agreed !== undefined, promised, isBlank, ...(isOutdated && { newer: claim }) };
  return { state: agreed ?? state, answer };
}

/** Decides whether to say yes to a request. Returns the new state if so, and undefined if the answer is no. */
function agree(state: Guarded, { from, request, nowMs }: Asked): Guarded | undefined {
  const { record, boundUntilMs } = state;
  const { claim } = request;
  const isFree = nowMs >= boundUntilMs;
  switch (request.type) {
    case "ask":
      if (from !== claim.owner && from !== claim.heir) return undefined;
      if (claim.term < record.promised) return undefined;
      // The owner is alive, so cancel this host's own poll or election (`round`), unless this host sent the request.
      return {
        ...state,
        boundUntilMs: nowMs + timesIn(state).promiseMs,
        round: from === state.self ? state.round : undefined,
      };
    case "poll":
      return isFree ? state : undefined;
    case "stand": {
      if (request.term <= record.promised) return undefined;
      const goesOn = from === claim.owner && request.generation === claim.generation;
      if (!goesOn && !isFree) return undefined;
      return { ...state, record: { ...record, promised: request.term } };
    }
  }
}
