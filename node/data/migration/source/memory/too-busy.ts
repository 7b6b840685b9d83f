/** Explains why a guest that writes too much memory stays where it is, and what would let it move. */

import { toType } from "../../../../../protocol/command-text.ts";
import type { PauseRules } from "../../../../../protocol/pause-policy.ts";
import type { Slowdown } from "./slowdown.ts";

export type TooBusy = {
  /** How long the guest would have to be paused. */
  pauseMs: number;
  /** True if the operator did not allow slowing. */
  mayBeSlowed: boolean;
  /** The lowest fraction of its CPU time to which the guest can be slowed; undefined if that is not known. */
  cpuShareMin: number | undefined;
  /** True if the guest is restarted at the destination instead. */
  restarts: boolean;
};

export function tooBusyReason(
  pauseMs: number,
  { rules, slowdown }: { rules: PauseRules; slowdown: Pick<Slowdown, "obstacle" | "share"> },
): string {
  const { obstacle, share } = slowdown;
  const limit = `${rules.isLimitChosen ? "--max-downtime" : "migration.freezeTimeoutMs"} allows ${timeOf(rules.limitMs)}`;
  const slowed =
    share === undefined ? "" : ` even at ${Number((share * 100).toPrecision(2))} % of its CPU time`;
  const unslowed = rules.maySlow && obstacle !== undefined ? `, and it cannot be slowed: ${obstacle}` : "";
  return (
    `the guest was not frozen, because it would stand still for about ${timeOf(pauseMs)} and ${limit}: ` +
    `the link is too slow for what it writes${slowed}${unslowed}`
  );
}

export function tooBusyRemedy(
  { pauseMs, mayBeSlowed }: TooBusy,
  { domain, to }: { domain: string; to: string },
): string {
  const longer = `${Math.ceil((pauseMs * 1.5) / 1000)}s`;
  const slow = mayBeSlowed ? "`--if-busy slow` slows the guest until the pause is short; " : "";
  const restart = "`--if-busy slow,restart` shuts the guest down and boots it there";
  const accept = toType`sojourn migrate ${domain} ${to} --max-downtime ${longer}`;
  return `${accept} accepts the pause; ${slow}${restart}`;
}

function timeOf(ms: number): string {
  return ms < 1000 ? `${Math.round(ms)} ms` : `${Number((ms / 1000).toFixed(1))} s`;
}
