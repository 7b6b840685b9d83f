/** The errors of fresh copies and their points. */

import { toType } from "../../protocol/command-text.ts";
import { entry } from "./error-entry.ts";

export const PROTECTION_ERRORS = {
  PROTECTION_REFUSED: entry<{ domain: string; host: string; reason: string; remedy: string }>(
    1,
    "A host cannot keep a fresh copy of the domain.",
    ({ domain, host, reason }) => `${host} cannot keep a fresh copy of ${domain}: ${reason}`,
    ({ remedy }) => remedy,
  ),
  POINT_UNKNOWN: entry<{ domain: string; host: string; point?: string; points: readonly string[] }>(
    1,
    "The host has no such point of the domain.",
    ({ domain, host, point, points }) =>
      points.length === 0
        ? `${host} has no whole copy of ${domain}`
        : `${host} has no point ${point} of ${domain}; it has ${points.slice(0, 5).join(", ")}${points.length > 5 ? " and older ones" : ""}`,
    ({ domain }) => `${toType`sojourn points ${domain}`} lists the points of all hosts`,
  ),
  POINTS_KEPT: entry<{ domain: string; host: string; what: string }>(
    1,
    "The destination keeps older points of the domain, which a migration would destroy.",
    ({ domain, host, what }) => `${host} keeps ${what} of ${domain}, which would be lost`,
    ({ domain, host }) => `${toType`sojourn migrate ${domain} ${host} --drop-points`} gives that up`,
  ),
};
