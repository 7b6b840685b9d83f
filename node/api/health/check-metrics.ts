/** The metrics of the checks of this host's stored copies. */

import type { CopyCheck, MetricFamily } from "../../contract/api.ts";
import { gauge } from "../metric-family.ts";
import { worstFirst } from "./check-problems.ts";

const SERIES_MAX = 2000;

/** Several copies of one VM and kind, such as its base images, make one series. */
export function checkFamilies(copies: readonly CopyCheck[]): MetricFamily[] {
  const groups = [...Map.groupBy(worstFirst(copies), ({ name, kind }) => `${kind} ${name}`).values()];
  const family = (name: string, help: string, value: (group: CopyCheck[]) => number): MetricFamily =>
    gauge(
      name,
      help,
      groups
        .slice(0, SERIES_MAX)
        .map((group) => [{ domain: group[0]!.name, kind: group[0]!.kind }, value(group)]),
    );
  const has = (group: CopyCheck[], ...kinds: CopyCheck["findings"][number]["kind"][]): number =>
    Number(group.some(({ findings }) => findings.some(({ kind }) => kinds.includes(kind))));
  return [
    family(
      "check_time_seconds",
      "when the last check of this host's copy ended, Unix time; 0 for never",
      (group) =>
        Math.min(
          ...group.map(({ checkedAt }) => (checkedAt === undefined ? 0 : Date.parse(checkedAt) / 1000)),
        ),
    ),
    family("check_damaged", "1 if the copy has damage that could not be mended", (group) =>
      has(group, "damaged"),
    ),
    family(
      "check_conflict",
      "1 if the VM's live disk differs from the copy or from its own checksums",
      (group) => has(group, "conflict", "live-damaged"),
    ),
    family("check_mended", "1 if the last check has mended the copy or its checksums", (group) =>
      has(group, "mended", "sums-renewed"),
    ),
    family("check_incomplete", "1 if the last attempt to check the copy was incomplete", (group) =>
      Number(group.some(({ problem }) => problem !== undefined)),
    ),
    family("check_unknown_bytes", "how much of the copy has no checksums yet", (group) =>
      group.reduce((sum, { unknownBytes = 0 }) => sum + unknownBytes, 0),
    ),
  ];
}
