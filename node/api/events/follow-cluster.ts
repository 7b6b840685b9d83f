/** Follows the changes on all hosts, for the event stream. */

import type { ApiDeps } from "../deps.ts";

type Deps = Pick<ApiDeps, "self" | "eventLog" | "membership" | "reader">;

/** Calls `listener` at each change on any host, until `signal` is aborted. */
export function followCluster(deps: Deps, listener: () => void, signal: AbortSignal): void {
  const { self, eventLog, membership, reader } = deps;
  signal.addEventListener("abort", eventLog.changes.onChange(listener), { once: true });
  eventLog.changes.followOthers(
    {
      others: () => membership.active().filter((host) => host !== self),
      ask: async (host, after, timeoutMs) =>
        (await reader.read(host, { method: "changes", params: { after } }, timeoutMs)).mark,
    },
    signal,
  );
}
