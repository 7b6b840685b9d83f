/** Decides whether the newest recovery point of this host's replica is recent enough to serve as a backup of the VM. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Backup, Protection } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { roughly } from "../words.ts";

const ANSWER_MS = 5_000;
/** Maximum age of a lagging replica that may still be backed up, with a warning. Older replicas are refused. */
const LATE_MS_MAX = 60 * 60_000;

/**
 * Returns what the user has to know about the age of the newest recovery point. Throws BACKUP_REFUSED if the replica
 * gets no more points, or is far behind.
 */
export async function replicaAge(
  deps: ApiDeps,
  record: DomainRecord,
): Promise<Pick<Backup, "isCurrent" | "notes">> {
  const { self, hostName: host, placements, membership } = deps;
  const { id, name } = record;
  const [newest] = (await deps.data().replication.heldPoints(id)).points;
  // The backup itself reports that there is no recovery point.
  if (newest === undefined) return {};
  const claim = placements.view(id)?.claim;
  const owner = claim !== undefined && claim.generation >= record.generation ? claim.host : record.owner;
  const ownerName = hostNameOf(deps, owner);
  const ageMs = Math.max(0, Date.now() - newest.atMs);
  const age = `${roughly(ageMs / 1000)} old`;
  const anyway = `${toType`--point ${newest.name}`} backs up this old state anyway`;
  const refuse = (reason: string, remedy: string): never => {
    throw new NodeError("BACKUP_REFUSED", { domain: name, host, reason, remedy });
  };
  if (record.state === "gone" || claim?.state === "gone")
    refuse(`the VM was removed on ${ownerName}, and the replica here is ${age}`, anyway);

  const told = await askOwner(deps, { owner, id });
  const own = told?.find((replica) => replica.host === self);
  const everyMs =
    told === undefined ? await storedInterval(deps, { owner, id }) : (own?.everySeconds ?? 0) * 1000;
  if (everyMs === 0)
    refuse(
      `the VM is on ${ownerName}, and the replica here gets no more points; it is ${age}`,
      `back it up on ${ownerName}, or type ${toType`sojourn protect ${name} --on ${host}`} there; ${anyway}`,
    );
  if (own?.isLast && own.point?.name === newest.name) return { isCurrent: true };
  if (ageMs <= 2 * everyMs && !own?.isFailing) return {};

  const isUp = membership.statusOf(owner) === "alive";
  const why = own?.late ?? (isUp ? `${ownerName} has sent no newer one` : `${ownerName} does not answer`);
  const late = `the replica's newest point is ${age}: ${why}`;
  if (ageMs > LATE_MS_MAX) refuse(late, `back it up on ${ownerName}; or ${anyway}`);
  return { notes: [`this backup may lack later writes; ${late}`] };
}

/** Asks the VM's host for the replication state; undefined if it does not answer. */
async function askOwner(
  { reader, membership }: ApiDeps,
  { owner, id }: { owner: string; id: string },
): Promise<readonly Protection[] | undefined> {
  if (membership.statusOf(owner) === "dead") return undefined;
  return reader
    .read(owner, { method: "replication-state", params: { domain: id } }, ANSWER_MS)
    .catch(() => undefined);
}

/** Returns the replication interval that `owner` last announced for this host; 0 if it does not replicate here. */
async function storedInterval(
  { metadata, self }: ApiDeps,
  { owner, id }: { owner: string; id: string },
): Promise<number> {
  const terms = await metadata.terms.get(id);
  if (terms?.owner !== owner) return 0;
  return terms.schedules.find(({ host }) => host === self)?.everyMs ?? 0;
}
