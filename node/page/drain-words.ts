/** Says what a drain has achieved, and whether that still holds. */

import type { Drain, HostDetail } from "../contract/api.ts";
import { count, when } from "./words.ts";

export function drainTitle({ state, hostName, startedAt, domains }: Drain, nowMs: number): string {
  const left = domains.filter(({ outcome }) => outcome === "waiting" || outcome === "failed").length;
  const share = `${left} of ${count(domains.length, "VM")}`;
  if (state === "running") return `${hostName} is being emptied: ${share} left`;
  if (state === "cancelled") return `A drain was cancelled ${when(startedAt, nowMs)}`;
  return left === 0 ? `Drained ${when(startedAt, nowMs)}` : `Not drained: ${share} could not leave`;
}

/** False once the host's maintenance has ended, or the VMs that run there are not those that the drain has left. */
export function isCurrent(
  { state, problem, domains }: Drain,
  { maintenance, ifItDied }: Pick<HostDetail, "maintenance" | "ifItDied">,
): boolean {
  if (state === "running") return true;
  if (maintenance === undefined && problem === undefined) return false;
  const running = new Set(ifItDied.filter((vm) => vm.state === "running").map(({ domain }) => domain));
  const left = domains.filter(({ outcome }) => outcome === "waiting" || outcome === "failed");
  const here = new Set(ifItDied.map(({ domain }) => domain));
  const leftIds = new Set(left.map(({ domain }) => domain));
  return [...leftIds].every((id) => here.has(id)) && [...running].every((id) => leftIds.has(id));
}
