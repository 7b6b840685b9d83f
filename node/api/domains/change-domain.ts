/** Implements `set`: the control process checks the new name and kernel, then the data process changes the domain. */

import type { Api } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { domainHere } from "../names.ts";
import type { ApiParts } from "../parts.ts";

/** Throws DOMAIN_UNKNOWN, DOMAIN_ELSEWHERE, DOMAIN_EXISTS, KERNELS_UNGUARDED, and the errors of `DomainSide.change`. */
export async function changeDomain(
  parts: ApiParts,
  { domain: query, ...wish }: Api["set"]["params"],
): Promise<Api["set"]["result"]> {
  const domain = await domainHere(parts, query);
  const record = await parts.metadata.domains.get(domain);
  if (wish.name !== undefined && wish.name !== record?.name) await refuseNamesake(parts, domain, wish.name);
  if (record !== undefined && wish.config !== undefined)
    await parts.checkKernels({ hypervisor: record.hypervisor, config: wish.config });
  const { record: changed, notes } = await parts.data().domains.change({ domain, ...wish });
  return { domain, name: changed.name, notes };
}

/** Throws DOMAIN_EXISTS if another domain has this name, in the cluster or as an old copy on this host. */
export async function refuseNamesake(
  { metadata, placements }: Pick<ApiParts, "metadata" | "placements">,
  domain: string,
  name: string,
): Promise<void> {
  const here = (await metadata.domains.list()).filter(({ state }) => state !== "gone");
  const others = placements.views().map(({ claim }) => ({ id: claim.domain, name: claim.name }));
  const namesake = [...here, ...others].find((other) => other.name === name && other.id !== domain);
  if (namesake !== undefined) throw new NodeError("DOMAIN_EXISTS", { name, domain: namesake.id });
}
