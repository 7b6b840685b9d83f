/** Reports the recovery points that this host keeps because the VM's owner went back to an earlier state. */

import { toType } from "../../../protocol/command-text.ts";
import { nameOfState } from "../../../protocol/points/kept.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import { hostPaths } from "../../config/host-paths.ts";
import { KeptInDoubt } from "../../config/kept-in-doubt.ts";
import type { StatusProblem } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";

/** `isCertain`: the VM is known to lack the state's writes. */
export type LaterState = { name: string; point: string; atMs: number; untilMs: number; isCertain: boolean };

export async function laterStates({
  metadata,
  self,
  dataDir,
}: Pick<ApiDeps, "metadata" | "self" | "dataDir">): Promise<LaterState[]> {
  const inDoubt = new KeptInDoubt(hostPaths(dataDir));
  const found: LaterState[] = [];
  for (const { domain, older } of await metadata.keptPoints.list()) {
    for (const state of older) {
      const { isLaterState, atMs, ownEndUntilMs: untilMs = 0 } = state;
      if (!isLaterState || untilMs <= Date.now()) continue;
      const record = await metadata.domains.get(domain);
      // Skip the recovery point if a migration to this host, or an adoption, has overwritten the copy since.
      if (record === undefined || (await presentPoint(metadata, { domain, self })) === undefined) continue;
      found.push({
        name: record.name,
        point: nameOfState(state),
        atMs,
        untilMs,
        isCertain: !inDoubt.has(domain, atMs),
      });
    }
  }
  return found;
}

export function newerCopies({
  hostName: host,
  later = [],
}: {
  hostName: string;
  later?: readonly LaterState[];
}): StatusProblem[] {
  const timeOf = (ms: number): string => `${new Date(ms).toISOString().slice(0, 16).replace("T", " ")} UTC`;
  return later.map(({ name, point, atMs, untilMs, isCertain }) => ({
    code: "COPY_NEWER",
    isUrgent: isCertain,
    domain: name,
    host,
    says: `${causeOf(name, { isCertain })}; ${host} keeps the state of ${timeOf(atMs)} until ${timeOf(untilMs)}`,
    remedy: `${toType`sojourn backup ${name} --point ${point} --to FOLDER`} on ${host} saves its disks; ${toType`sojourn purge ${name}`} there deletes it, with the VM's other left-over files`,
  }));
}

function causeOf(name: string, { isCertain }: { isCertain: boolean }): string {
  return isCertain
    ? `The host of ${name} has gone back to an earlier state`
    : `Another program has written to the disks of ${name}, or its host has not confirmed that it has all writes`;
}
