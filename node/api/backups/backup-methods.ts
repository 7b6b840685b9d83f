/** Serves a snapshot or a recovery point of a VM to backup programs on this host. */

import type { ApiHandlers, Backup } from "../../contract/api.ts";
import { nbdUri } from "../../contract/backup-steps.ts";
import { NodeError } from "../../errors/errors.ts";
import type { BackupRequest, ServedPoint } from "../../ipc/reader-side.ts";
import type { ApiDeps } from "../deps.ts";
import { domainHere } from "../names.ts";
import { protectionOf } from "../replication/replication-methods.ts";
import { replicaAge } from "./replica-age.ts";

type Methods = "backup" | "end-backup" | "replication-state";

export function backupHandlers(deps: ApiDeps): Pick<ApiHandlers, Methods> {
  return {
    "replication-state": async ({ domain }) => protectionOf(deps, await domainHere(deps, domain)),
    backup: async ({ domain: query, since, ...request }, { emit, signal }) => {
      const record = await deps.metadata.domains.find(query);
      const domain = record?.id ?? (await domainHere(deps, query));
      const isNewest = request.point === undefined;
      const isReplica = record !== undefined && record.owner !== deps.self;
      if (!isReplica && isNewest) await deps.recovery.refuseOutdatedDisks(domain);
      const age = isNewest && (isReplica ? await replicaAge(deps, record) : { isCurrent: true });
      const { backups, checks } = deps.data();
      const doubted = await checks.doubted(domain);
      const { warning, ...served } = await backups.begin({
        ...request,
        domain,
        ...(since !== undefined && baseOf(since)),
      });
      const backup: Backup = { ...backupOf(served), ...age };
      if (doubted !== undefined) backup.doubted = doubted.blocks;
      const notes = [warning ?? [], doubted?.note ?? [], backup.notes ?? []].flat();
      if (notes.length > 0) backup.notes = notes;
      const reason = await endingWith(signal, {
        end: () => backups.end(request.id),
        work: async () => {
          const setbacks = await deps.recovery.setbacks(domain, backup.generation ?? 1);
          if (setbacks.length > 0) backup.setbacks = setbacks;
          emit(backup);
          return backups.outcome(request.id);
        },
      });
      if (reason !== undefined) throw new NodeError("BACKUP_CUT_SHORT", { domain: backup.name, reason });
      // The backup's own reads may have found damage.
      const found = await checks.doubted(domain);
      if (found === undefined) return backup;
      const others = notes.filter((note) => note !== doubted?.note);
      return { ...backup, doubted: found.blocks, notes: [...others, found.note] };
    },
    "end-backup": async ({ id }) => {
      await deps.data().backups.end(id);
      return {};
    },
  };
}

/** Runs `work`, and calls `end` if the client disconnects before or during it. */
export async function endingWith<T>(
  signal: AbortSignal,
  { end, work }: { end(): Promise<unknown>; work(): Promise<T> },
): Promise<T> {
  // Ignore a failed `end`: the work also stops when the data process exits, or a remote test boot times out.
  const onAbort = (): void => void end().catch(() => undefined);
  if (signal.aborted) onAbort();
  signal.addEventListener("abort", onAbort, { once: true });
  try {
    return await work();
  } finally {
    signal.removeEventListener("abort", onAbort);
  }
}

/** Splits `POINT@TIME`. Any other text is the name of a recovery point. */
function baseOf(since: string): Pick<BackupRequest, "since" | "sinceAtMs"> {
  const [name = "", time = ""] = since.split("@");
  const sinceAtMs = Date.parse(time);
  return Number.isNaN(sinceAtMs) ? { since } : { since: name, sinceAtMs };
}

export function backupOf({ atMs, vbds, layers, ...served }: ServedPoint): Backup {
  const uriOf = (name: string): string => nbdUri(name, served.socketPath);
  return {
    ...served,
    takenAt: new Date(atMs).toISOString(),
    vbds: vbds.map((vbd) => ({ ...vbd, uri: uriOf(vbd.name) })),
    ...(layers && { layers: layers.map((layer) => ({ ...layer, uri: uriOf(layer.file) })) }),
  };
}
