/** Implements `set`: the control process checks the new name and kernel, then the data process changes the VM. */

import type { Api } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { domainHere } from "../names.ts";

/** Throws DOMAIN_UNKNOWN, DOMAIN_ELSEWHERE, DOMAIN_EXISTS, KERNELS_UNGUARDED, and the errors of `DomainSide.change`. */
export async function changeDomain(
  deps: ApiDeps,
  { domain: query, ...request }: Api["set"]["params"],
): Promise<Api["set"]["result"]> {
  const domain = await domainHere(deps, query);
  const record = await deps.metadata.domains.get(domain);
  if (request.name !== undefined && request.name !== record?.name)
    await refuseNamesake(deps, domain, request.name);
  if (record !== undefined && request.config !== undefined)
    await deps.checkKernels({ hypervisor: record.hypervisor, config: request.config });
  const { record: changed, notes } = await deps.data().domains.change({ domain, ...request });
  return { domain, name: changed.name, notes };
}

/** Throws DOMAIN_EXISTS if another VM has this name, in the cluster or as an old copy on this host. */
export async function refuseNamesake(
  { metadata, placements }: Pick<ApiDeps, "metadata" | "placements">,
  domain: string,
  name: string,
): Promise<void> {
  const here = (await metadata.domains.list()).filter(({ state }) => state !== "gone");
  const others = placements.views().map(({ claim }) => ({ id: claim.domain, name: claim.name }));
  const namesake = [...here, ...others].find((other) => other.name === name && other.id !== domain);
  if (namesake !== undefined) throw new NodeError("DOMAIN_EXISTS", { name, domain: namesake.id });
}
