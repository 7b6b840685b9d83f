/** Serves a point of a domain to backup programs on this host. */

import type { ApiHandlers, Backup } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ServedPoint } from "../../ipc/reader-side.ts";
import { domainHere } from "../names.ts";
import type { ApiParts } from "../parts.ts";

export function backupHandlers(parts: ApiParts): Pick<ApiHandlers, "backup" | "end-backup"> {
  return {
    backup: async ({ domain: query, ...wish }, { emit, signal }) => {
      const domain = (await parts.metadata.domains.find(query))?.id ?? (await domainHere(parts, query));
      const { backups } = parts.data();
      const backup = backupOf(await backups.begin({ ...wish, domain }));
      const reason = await endingWith(signal, {
        end: () => backups.end(wish.id),
        work: () => {
          emit(backup);
          return backups.outcome(wish.id);
        },
      });
      if (reason === undefined) return backup;
      throw new NodeError("BACKUP_CUT_SHORT", { domain: backup.name, reason });
    },
    "end-backup": async ({ id }) => {
      await parts.data().backups.end(id);
      return {};
    },
  };
}

/** Does `work`. Calls `end` if the client leaves meanwhile, or has left. */
export async function endingWith<T>(
  signal: AbortSignal,
  { end, work }: { end(): Promise<unknown>; work(): Promise<T> },
): Promise<T> {
  // Ignore a failure of `end`: the work ends anyway, with the data process or at a remote trial's time limit.
  const onAbort = (): void => void end().catch(() => undefined);
  if (signal.aborted) onAbort();
  signal.addEventListener("abort", onAbort, { once: true });
  try {
    return await work();
  } finally {
    signal.removeEventListener("abort", onAbort);
  }
}

function backupOf({ atMs, vbds, ...served }: ServedPoint): Backup {
  const socket = encodeURIComponent(served.socketPath).replaceAll("%2F", "/");
  return {
    ...served,
    takenAt: new Date(atMs).toISOString(),
    vbds: vbds.map((vbd) => ({ ...vbd, uri: `nbd+unix:///${vbd.name}?socket=${socket}` })),
  };
}
