/** Checks the stored copies of a VM, and lists what earlier checks have found. */

import { randomUUID } from "node:crypto";
import type { Api, ApiCall, ApiHandlers } from "../../contract/api.ts";
import { isFine, isProved, obstaclesOf } from "../../contract/check-words.ts";
import type { CheckReport, CopyCheck } from "../../contract/schemas/checks.ts";
import { holdersOf } from "../../control/placement/holders.ts";
import { NodeError } from "../../errors/errors.ts";
import { endingWith } from "../backups/backup-methods.ts";
import type { ApiDeps } from "../deps.ts";
import { domainElsewhere, domainHere, hostCalled } from "../names.ts";

type Named = { id: string; name: string };

const PROGRESS_EVERY_MS = 500;
const ANSWER_MS = 5_000;

export function checkHandlers(deps: ApiDeps): Pick<ApiHandlers, "check" | "checks" | "resolve-conflicts"> {
  return {
    check: (params, call) => check(deps, params, call),
    checks: async ({ domain: query }, { caller }) => {
      if (query === undefined) return deps.data().checks.list();
      const domain = await domainAnywhere(deps, query);
      const { hosts } = caller.kind === "host" ? { hosts: [] } : await holdersOf(deps, domain.id);
      const far = hosts.filter((host) => host !== deps.self).map((host) => checksOn(deps, host, domain));
      return (await Promise.all([deps.data().checks.list(domain.id), ...far])).flat();
    },
    "resolve-conflicts": async ({ domain, how }) =>
      deps.data().checks.resolve(await domainHere(deps, domain), how),
  };
}

/** Checks the VM's disks and its copy on `host`. Throws MIGRATION_UNCHECKED unless the guest would get the right data. */
export async function refuseUnchecked(
  deps: ApiDeps,
  params: { domain: string; host: string },
  signal: AbortSignal,
): Promise<void> {
  const { name, copies } = await check(deps, params, { emit: () => {}, signal });
  const [obstacle] = copies.flatMap(obstaclesOf);
  if (obstacle !== undefined) throw new NodeError("MIGRATION_UNCHECKED", { domain: name, ...obstacle });
}

async function check(
  deps: ApiDeps,
  { domain: query, host }: Api["check"]["params"],
  { emit, signal }: Pick<ApiCall<"check">, "emit" | "signal">,
): Promise<CheckReport> {
  const domain = await domainAnywhere(deps, query);
  const { checks } = deps.data();
  const only = host === undefined ? undefined : hostCalled(deps, host).host;
  const id = randomUUID();
  const timer = setInterval(async () => {
    // Ignore the error: the data process has ended, and `everywhere` fails too.
    const progress = await checks.progress(id).catch(() => undefined);
    if (progress !== undefined) emit(progress);
  }, PROGRESS_EVERY_MS);
  const checking = checks.everywhere(id, domain, only).finally(() => clearInterval(timer));
  const copies = await endingWith(signal, { end: () => checks.leave(id), work: () => checking });
  return {
    domain: domain.id,
    name: domain.name,
    ok: copies.every(isFine),
    isComplete: copies.every(isProved),
    copies,
  };
}

/** Throws DOMAIN_UNKNOWN, DOMAIN_AMBIGUOUS. */
async function domainAnywhere(deps: ApiDeps, query: string): Promise<Named> {
  const found = (await domainElsewhere(deps, query)) ?? (await deps.metadata.domains.find(query));
  if (found !== undefined) return { id: found.id, name: found.name };
  const claim = deps.placements.find(query)?.claim;
  if (claim === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
  return { id: claim.domain, name: claim.name };
}

async function checksOn({ reader, peers }: ApiDeps, host: string, { id, name }: Named): Promise<CopyCheck[]> {
  const about = { domain: id, name, hostName: peers.nameOf(host) };
  try {
    const rows = await reader.read(host, { method: "checks", params: { domain: id } }, ANSWER_MS);
    return rows.map((row) => ({ ...row, ...about }));
  } catch {
    const problem = `${about.hostName} does not answer`;
    return [{ ...about, kind: "replica", verdict: "not-checked", findings: [], problem }];
  }
}
