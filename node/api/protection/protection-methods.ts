/** Says how fresh the copies of a domain are on other hosts, and why one is late. */

import { nameOfPoint } from "../../../protocol/points/messages.ts";
import { presentPoint } from "../../../storage/point-repository.ts";
import type { PointName } from "../../../storage/records.ts";
import type { Api, ApiHandlers, Protection } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ProtectionLook } from "../../ipc/data-side.ts";
import { formatSize } from "../../system/sizes.ts";
import { domainHere, hostCalled, hostNameOf, type Names } from "../names.ts";
import type { ApiParts } from "../parts.ts";

export function protectionHandlers(parts: ApiParts): Pick<ApiHandlers, "protect" | "unprotect" | "points"> {
  return {
    protect: async ({ domain: query, host: wanted, everyMs, bandwidth }) => {
      const domain = await domainHere(parts, query);
      const { host, hostName: name } = hostCalled(parts, wanted);
      const record = await parts
        .data()
        .protect(domain, { host, name, everyMs, ...(bandwidth && { bandwidth }) });
      return { domain, name: record.name, protection: await protectionOf(parts, domain) };
    },
    unprotect: async ({ domain: query, host }) => {
      const domain = await domainHere(parts, query);
      const { name } = (await parts.metadata.domains.get(domain))!;
      const one = host === undefined ? undefined : hostCalled(parts, host);
      // Without any copy, a lease could only stop the domain.
      if (one === undefined) await parts.guards.end(domain);
      const ended = await parts.data().unprotect(domain, one?.host);
      if (one !== undefined && ended.length === 0)
        throw new NodeError("USAGE", { reason: `${one.hostName} gets no points of ${name}` });
      return { domain, name, protection: await protectionOf(parts, domain) };
    },
    points: ({ domain }) => points(parts, domain),
  };
}

/** Returns the copies that this host keeps fresh elsewhere, or its own copy of another host's domain. */
async function points(parts: ApiParts, query: string): Promise<Api["points"]["result"]> {
  const { metadata, self } = parts;
  const record = await metadata.domains.find(query);
  if (record === undefined || record.owner === self)
    return protectionOf(parts, await domainHere(parts, query));
  const point = (await presentPoint(metadata, { domain: record.id, self }))?.whole?.point;
  if (point === undefined) await domainHere(parts, query);
  return [{ host: self, hostName: parts.hostName, ...(point && { point: pointOf(point) }) }];
}

async function protectionOf(parts: ApiParts, domain: string): Promise<readonly Protection[]> {
  const record = await parts.metadata.domains.get(domain);
  if (record === undefined) return [];
  const [look] = await parts.data().lookAtAll([{ record, generations: [] }]);
  return protections(parts, look?.protection);
}

export function protections(names: Names, looks: readonly ProtectionLook[] = []): readonly Protection[] {
  return looks.map((look) => {
    const { host, everyMs, point, leftBytes } = look;
    const late = lateText(look);
    return {
      ...{ host, hostName: hostNameOf(names, host), everySeconds: everyMs / 1000 },
      ...(point && { point: pointOf(point) }),
      ...(leftBytes !== undefined && { leftBytes }),
      ...(late !== undefined && { late }),
    };
  });
}

function pointOf(point: PointName): NonNullable<Protection["point"]> {
  const ageSeconds = Math.max(0, (Date.now() - point.atMs) / 1000);
  return { name: nameOfPoint(point), at: new Date(point.atMs).toISOString(), ageSeconds };
}

/** A point is whole some time after it was taken, so the last one may be as old as two intervals. */
function lateText({ everyMs, point, problem, leftBytes }: ProtectionLook): string | undefined {
  if (point !== undefined && Date.now() - point.atMs <= 2 * everyMs) return undefined;
  if (problem !== undefined) return problem;
  const left = leftBytes === undefined ? "" : `, with ${formatSize(leftBytes)} left`;
  if (point === undefined) return `the first copy is being made${left}`;
  return `the next point takes longer than that${left}`;
}
