/**
 * Draws a map of a virtual disk, with the names of the hosts that the domain was on and of those that keep a copy.
 */

import type { Api } from "../../contract/api.ts";
import { domainHere, hostNameOf } from "../names.ts";
import type { ApiParts } from "../parts.ts";
import { looksOf } from "./domain-looks.ts";
import { historyRows } from "./history-rows.ts";

const CELLS_DEFAULT = 512;

export async function vbdMap(
  parts: ApiParts,
  { domain: query, cells = CELLS_DEFAULT, ...part }: Api["map"]["params"],
): Promise<Api["map"]["result"]> {
  const domain = await domainHere(parts, query);
  const { lanes, missing, ...map } = await parts.data().plans.vbdMap(domain, { ...part, cells });
  const record = (await parts.metadata.domains.get(domain))!;
  const nameOf = (host: string): string => hostNameOf(parts, host);
  const stays = await historyRows({ metadata: parts.metadata, nameOf }, await parts.recovery.custody(domain));
  const [seen] = await looksOf(parts, [record]);
  return {
    vbd: part.vbd ?? record.vbds[0]?.name ?? "",
    ...map,
    lanes: lanes.map(({ cells, ...lane }) => {
      const stay = stays.find(({ generation }) => generation === lane.first && generation === lane.last);
      const startedAt = stay?.startedAt === undefined ? {} : { startedAt: stay.startedAt };
      return { ...lane, cells: base64Of(cells), ...(stay && { hostName: stay.hostName, ...startedAt }) };
    }),
    ...(missing && { missing: { bytes: missing.bytes, cells: base64Of(missing.cells) } }),
    copies: seen!.copies.map(({ isPoint, summary: { hostName, generation } }) => {
      const above = lanes.filter(({ first }) => first > generation);
      const isBorder = !isPoint && above.at(-1)?.first === generation + 1;
      const lacksBytes = above.reduce((sum, { bytes }) => sum + bytes, 0);
      return { hostName, generation, ...(isBorder && { lacksBytes }) };
    }),
    seenBy: parts.hostName,
    ageSeconds: 0,
  };
}

function base64Of(cells: Uint8Array): string {
  return Buffer.from(cells.buffer, cells.byteOffset, cells.byteLength).toString("base64");
}
