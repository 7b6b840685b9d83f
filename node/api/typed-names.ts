/**
 * Catches mistyped names of VMs, disks and hosts, for every method of the control API. A command does nothing for a
 * name that does not exist, and its error names the most similar one.
 */

import { ID_BEGINNING_MIN } from "../../protocol/names.ts";
import type { ApiHandlers, ApiMethod } from "../contract/api.ts";
import { methodOf } from "../contract/methods.ts";
import type { ApiError } from "../errors/control-errors.ts";
import { NodeError, type NodeErrorCode, type NodeErrorFacts } from "../errors/errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import { nearestName } from "../system/nearest-name.ts";
import type { ApiDeps } from "./deps.ts";

type Deps = Pick<ApiDeps, "metadata" | "placements" | "peers" | "hostName"> &
  Partial<Pick<ApiDeps, "clock" | "membership" | "data">>;

/** The characters that occur in VM ids. Any other text can only be a name. */
const ID_BEGINNING = /^[0-9a-f-]{1,35}$/;

export function withTypedNames(deps: Deps, handlers: ApiHandlers): ApiHandlers {
  const guarded = Object.entries(handlers).map(([method, handler]) => {
    const answer = handler as (params: object, call: unknown) => unknown;
    const { audited, findsRemovedDomains } = methodOf(method as ApiMethod);
    const isChanging = audited !== false;
    return [
      method,
      async (params: { domain?: string }, call: unknown) => {
        try {
          const { domain } = params;
          if (domain === undefined) return await answer(params, call);
          const meant = ID_BEGINNING.test(domain) ? await meantDomain(deps, domain, isChanging) : domain;
          const present = findsRemovedDomains ? meant : await presentDomain(deps, meant);
          return await answer({ ...params, domain: present }, call);
        } catch (error) {
          throw (await withNearestName(deps, nodeErrorOf(error))) ?? error;
        }
      },
    ];
  });
  return Object.fromEntries(guarded) as ApiHandlers;
}

/**
 * Decides whether a text such as `db` is a name or the beginning of an id. A name comes first, also that of a VM on
 * another host. Throws DOMAIN_UNKNOWN, DOMAIN_AMBIGUOUS.
 */
async function meantDomain(
  { metadata, placements }: Deps,
  query: string,
  isChanging: boolean,
): Promise<string> {
  // Read all records only if `find` fails, which it does if several fit.
  const records = await metadata.domains.find(query).then(
    (record) => (record === undefined ? [] : [record]),
    () => metadata.domains.list(),
  );
  if (records.some(({ id, name }) => id === query || name === query)) return query;
  const matches = placements.named(query).map(({ claim }) => claim.domain);
  if (matches.length > 1) throw new NodeError("DOMAIN_AMBIGUOUS", { query, matches });
  const begun = records.find(({ id }) => id.startsWith(query));
  if (begun !== undefined && isChanging && query.length < ID_BEGINNING_MIN && matches.length === 0)
    throw new NodeError("DOMAIN_UNKNOWN", { query, nearest: begun.name });
  return matches[0] ?? query;
}

/**
 * Resolves a name that is stale in the local records, because the VM was renamed or a removed VM's name was reused.
 * Returns the id of the remote VM that now has the name `query`. In all other cases returns `query`.
 */
export async function presentDomain(
  { metadata, placements }: Pick<Deps, "metadata" | "placements">,
  query: string,
): Promise<string> {
  const [claim, namesake] = placements.named(query).map((view) => view.claim);
  if (claim === undefined) return query;
  const here = await metadata.domains.get(claim.domain);
  const isRenamed = here?.state === "away" && here.name !== query && namesake === undefined;
  if (here !== undefined && !isRenamed) return query;
  const record = await metadata.domains.find(query);
  if (isRenamed && record === undefined) return claim.domain;
  return record?.state === "gone" && record.name === query ? claim.domain : query;
}

/**
 * Adds hints to an error about an unknown name: the most similar name, and the hosts whose VMs are hidden by a wrong
 * clock or missing in a partial list. Returns undefined if there is no hint.
 */
async function withNearestName(deps: Deps, { code, detail }: ApiError): Promise<NodeError | undefined> {
  const facts = detail as { query?: string; vbd?: string; domain?: string; nearest?: string } | undefined;
  const typed = code === "VBD_UNKNOWN" ? facts?.vbd : facts?.query;
  if (typed === undefined || facts?.nearest !== undefined) return undefined;
  const unregistered = code === "DOMAIN_UNKNOWN" ? await unregisteredCalled(deps, typed) : undefined;
  if (unregistered !== undefined)
    return new NodeError("DOMAIN_UNKNOWN", { query: typed, unregisteredIn: unregistered.hypervisor });
  const names = await namesFor(code, deps, facts?.domain);
  const nearest = names && nearestName(typed, names);
  // The VM may be on a host whose records are refused, because the clocks differ.
  const unseen = code === "DOMAIN_UNKNOWN" ? (deps.clock?.ahead() ?? []) : [];
  const members = code === "DOMAIN_UNKNOWN" ? (deps.membership?.views() ?? []) : [];
  const partial = members.find((member) => deps.placements.unlisted.of(member) > 0);
  if (nearest === undefined && unseen.length === 0 && partial === undefined) return undefined;
  const more = {
    ...(nearest !== undefined && { nearest }),
    ...(partial !== undefined && { partial: deps.peers.nameOf(partial.host) }),
    ...(unseen.length > 0 && { unseen: unseen.map(({ host }) => deps.peers.nameOf(host)) }),
  };
  return new NodeError(code as NodeErrorCode, { ...facts, ...more } as NodeErrorFacts<NodeErrorCode>);
}

async function unregisteredCalled(
  { data }: Deps,
  query: string,
): Promise<{ hypervisor: string } | undefined> {
  try {
    return (await data?.().status.inventory())?.unregistered.find(({ name }) => name === query);
  } catch {
    // The data process is restarting. The error does without this hint.
    return undefined;
  }
}

/** Returns the existing names of hosts, VMs or disks, depending on the error's code. */
async function namesFor(
  code: string,
  { metadata, placements, peers, hostName }: Deps,
  domain: string | undefined,
): Promise<string[] | undefined> {
  if (code === "HOST_UNKNOWN") return [hostName, ...peers.views().map((peer) => peer.hostName)];
  if (code !== "DOMAIN_UNKNOWN" && code !== "VBD_UNKNOWN") return undefined;
  const records = await metadata.domains.list();
  if (code === "VBD_UNKNOWN")
    return records.filter(({ name }) => name === domain).flatMap(({ vbds }) => vbds.map(({ name }) => name));
  const here = records.filter(({ state }) => state !== "gone").map(({ name }) => name);
  return [...here, ...placements.views().map(({ claim }) => claim.name)];
}
