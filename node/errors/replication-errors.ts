/** The errors of replicas and their recovery points. */

import { toType } from "../../protocol/command-text.ts";
import { entry } from "./error-entry.ts";

export const REPLICATION_ERRORS = {
  PROTECTION_REFUSED: entry<{ domain: string; host: string; reason: string; remedy: string }>(
    1,
    "A host cannot keep a replica of the VM.",
    ({ domain, host, reason }) => `${host} cannot keep a replica of ${domain}: ${reason}`,
    ({ remedy }) => remedy,
  ),
  CONFLICT_STAYS: entry<{ domain: string; host: string; reason: string; remedy: string }>(
    1,
    "The blocks that a check has kept aside cannot be put back or given up.",
    ({ domain, host, reason }) => `the conflict of ${domain} on ${host} stays open: ${reason}`,
    ({ remedy }) => remedy,
  ),
  POINT_UNKNOWN: entry<{ domain: string; host: string; point?: string; points: readonly string[] }>(
    1,
    "The host has no such recovery point of the VM.",
    ({ domain, host, point, points }) =>
      points.length === 0
        ? `${host} has no complete replica of ${domain}`
        : `${host} has no point ${point} of ${domain}; it has ${points.slice(0, 5).join(", ")}${points.length > 5 ? " and older ones" : ""}`,
    // Without any recovery point, only the VM's own host answers `points`. A copy that a migration left behind is no
    // recovery point.
    ({ domain, points }) =>
      points.some((point) => !point.endsWith(".end"))
        ? `${toType`sojourn points ${domain}`} lists the points of all hosts`
        : `${toType`sojourn show ${domain}`} names its host and its replicas`,
  ),
  POINT_DAMAGED: entry<{ domain: string; host: string; point: string }>(
    1,
    "A file that keeps the recovery point is damaged.",
    ({ domain, host, point }) =>
      `point ${point} of ${domain} is damaged on ${host}, and so are all older points there`,
    ({ domain, host }) =>
      `check the disk of ${host}; ${toType`sojourn points ${domain}`} lists the newer points, and those of other hosts`,
  ),
  REPLICA_DAMAGED: entry<{ domain: string; host: string; point: string; vbd: string; offset: number }>(
    1,
    "A block of the replica differs from its checksum.",
    ({ domain, host, point, vbd, offset }) =>
      `point ${point} of ${domain} is damaged on ${host}: disk ${vbd} differs from its checksum at byte ${offset}`,
    ({ domain }) => `${toType`sojourn check ${domain}`} mends it if another host has the block`,
  ),
  POINT_CHANGED: entry<{
    domain: string;
    host: string;
    point: string;
    path?: string;
    way: "repair" | "other" | "name" | "adopt";
  }>(
    1,
    "Another program has written to the replica, so it is not the recovery point any more.",
    ({ domain, host, point, path }) =>
      `another program has changed ${path ?? "the replica"} on ${host}, so that is not point ${point} of ${domain} any more`,
    ({ domain, host, point, way }) => {
      const points = toType`sojourn points ${domain}`;
      const asItIs = `the same command with ${toType`--point ${point}`} uses the disks as they are`;
      return {
        repair: `the next point repairs the replica. If the VM is off, ${toType`sojourn protect ${domain} --on ${host}`} on its host asks for one`,
        other: `no later point brings this one back; ${points} lists the others`,
        name: asItIs,
        adopt: `${points} lists the other replicas; ${asItIs}`,
      }[way];
    },
  ),
  POINTS_KEPT: entry<{
    domain: string;
    host: string;
    what: string;
    reason?: string;
    missing?: string;
    isAdoption?: true;
  }>(
    1,
    "A host cannot set aside the VM's older points, which a migration or an adoption would destroy.",
    ({ domain, host, what, reason }) =>
      `${host} keeps ${what} of ${domain}, which would be lost${reason === undefined ? "" : `, and cannot save a copy first: ${reason}`}`,
    ({ domain, host, missing, isAdoption }) =>
      `${missing === undefined ? "make room" : "put that file back"} on ${host}, or ${isAdoption ? toType`sojourn recover ${domain} --adopt --drop-points --reason TEXT` : toType`sojourn migrate ${domain} ${host} --drop-points`} deletes those recovery points`,
  ),
};
