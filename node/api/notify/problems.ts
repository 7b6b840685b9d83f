/** Turns the entries of `status` into the problems that `protocol/notices.ts` follows. */

import type { NoticeRow, Problem } from "../../../protocol/notices.ts";
import type { StatusProblem, StatusProblemCode } from "../../contract/schemas/status.ts";

/** An urgent problem and a silent host are told after this time, which a daemon's restart does not reach. */
const URGENT_DELAY_MS = 8_000;
const DELAY_MS = 60_000;
/** A silent host causes one such entry for each VM. They are told only if the host stays away. */
const FOLLOWS_SILENCE: ReadonlySet<StatusProblemCode> = new Set([
  "COPY_LATE",
  "RESTART_UNREADY",
  "HEALTH_UNKNOWN",
]);
const FOLLOWER_DELAY_MS = 60 * 60_000;
const RETURN_DELAY_MS = 15_000;
/** After a daemon's restart, `status` takes a minute to list some problems again. */
const END_DELAY_MS = 90_000;

export function problemsOf(problems: readonly StatusProblem[]): Problem<StatusProblem>[] {
  const isAnySilent = problems.some(({ code }) => code === "HOST_SILENT");
  return [...Map.groupBy(problems, keyOf)].map(([key, same]) => {
    const entry = { ...same[0]!, says: same.map(({ says }) => says).join(". ") };
    return {
      key,
      details: [...new Set(same.flatMap(detailsOf))],
      delayMs: delayOf(entry, isAnySilent),
      endDelayMs: entry.code === "HOST_SILENT" ? RETURN_DELAY_MS : END_DELAY_MS,
      entry,
    };
  });
}

/** Returns the report's row for the VMs that an operator has muted on this host. */
export function mutedRow(names: readonly string[]): NoticeRow {
  return { key: keyOf({ code: "COPY_MISSING" }), muted: names.map(vmDetail) };
}

/** A VM's problem stays the same when the VM moves. An entry that lists VMs stays the same when the list changes. */
function keyOf({
  code,
  domain,
  domains,
  host,
}: Pick<StatusProblem, "code" | "domain" | "domains" | "host">): string {
  return domain !== undefined && domains === undefined
    ? `${code} vm ${domain}`
    : `${code} host ${host ?? ""}`;
}

function detailsOf({ isUrgent, host = "", domains = [] }: StatusProblem, index: number): string[] {
  const details = domains.map(vmDetail);
  if (isUrgent) details.push(`urgent ${host}`);
  if (index > 0) details.push(`entry ${index}`);
  return details;
}

function vmDetail(name: string): string {
  return `vm ${name}`;
}

function delayOf({ code, isUrgent }: StatusProblem, isAnySilent: boolean): number {
  if (isUrgent || code === "HOST_SILENT") return URGENT_DELAY_MS;
  return isAnySilent && FOLLOWS_SILENCE.has(code) ? FOLLOWER_DELAY_MS : DELAY_MS;
}
