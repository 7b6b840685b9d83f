/** Draws a map of a virtual disk, with the names of the hosts that the VM was on and of those that keep a copy. */

import type { Api } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import { domainHere, hostNameOf } from "../names.ts";
import { reportsOf } from "./domain-reports.ts";
import { historyRows } from "./history-rows.ts";

const CELLS_DEFAULT = 512;

export async function vbdMap(
  deps: ApiDeps,
  { domain: query, cells = CELLS_DEFAULT, ...part }: Api["map"]["params"],
): Promise<Api["map"]["result"]> {
  const domain = await domainHere(deps, query);
  const { lanes, missing, ...map } = await deps.data().plans.vbdMap(domain, { ...part, cells });
  const record = (await deps.metadata.domains.get(domain))!;
  const nameOf = (host: string): string => hostNameOf(deps, host);
  const stays = await historyRows({ metadata: deps.metadata, nameOf }, await deps.recovery.custody(domain));
  const [seen] = await reportsOf(deps, [record]);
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
    seenBy: deps.hostName,
    ageSeconds: 0,
  };
}

function base64Of(cells: Uint8Array): string {
  return Buffer.from(cells.buffer, cells.byteOffset, cells.byteLength).toString("base64");
}
