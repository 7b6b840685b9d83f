/**
 * Builds a VM's history: the hosts that it was on, and the cost of each move. Only the source of a migration knows its
 * cost, or why it failed. So this asks all these hosts.
 */

import { messageOf } from "../../../protocol/errors.ts";
import type { HistoryRow } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { domainRows } from "./domain-rows.ts";
import { historyRows, withFailures } from "./history-rows.ts";

const ANSWER_TIMEOUT_MS = 3_000;
/** Maximum number of hosts to ask. The VM's most recent hosts come first. */
const ASKED_MAX = 16;

type Told = ReadonlyMap<string, readonly HistoryRow[]>;

/** Returns the VM's history, merged from all its hosts. Hosts that do not answer are skipped. */
export async function wholeHistory(deps: ApiDeps, query: string): Promise<readonly HistoryRow[]> {
  const { metadata, self, membership } = deps;
  const nameOf = (host: string): string => hostNameOf(deps, host);
  const custody = await deps.recovery.custody(query);
  const rows = await historyRows({ metadata, nameOf }, custody);
  const stays = rows.length > 0 ? rows : await onlyStay(deps, custody.domain);
  const failures = await metadata.failures.list(custody.domain);
  const known = withFailures(stays, failures, nameOf);
  const hosts = new Set(known.toReversed().map(({ host }) => host));
  const others = [...hosts].filter((host) => host !== self && membership.statusOf(host) === "alive");
  const answers = await Promise.all(
    others.slice(0, ASKED_MAX).map(async (host) => [host, await ask(deps, host, custody.domain)] as const),
  );
  return withTold(known, new Map(answers));
}

/**
 * Returns the part of a VM's history that only this host knows: its moves from here to other hosts, and the migrations
 * from here that failed.
 */
export async function historyHere(deps: ApiDeps, domain: string): Promise<readonly HistoryRow[]> {
  const { metadata, self, hostName } = deps;
  const nameOf = (host: string): string => hostNameOf(deps, host);
  const moves = await historyRows({ metadata, nameOf }, { domain, certificates: [] });
  const failures = await metadata.failures.list(domain);
  const generations = new Set(failures.map(({ generation }) => generation));
  const stays = [...generations].map((generation) => ({ generation, host: self, hostName }));
  return [...moves, ...withFailures(stays, failures, nameOf)];
}

/**
 * Returns the only row of a VM that has never moved. It has no certificate, so its host is taken from the list of VMs.
 */
async function onlyStay(deps: ApiDeps, domain: string): Promise<HistoryRow[]> {
  const stay = (await domainRows(deps)).find(({ id }) => id === domain);
  if (stay === undefined) return [];
  const { generation, host, hostName } = stay;
  return [{ generation, host, hostName }];
}

async function ask({ reader, log }: ApiDeps, host: string, domain: string): Promise<readonly HistoryRow[]> {
  try {
    return await reader.read(host, { method: "history", params: { domain } }, ANSWER_TIMEOUT_MS);
  } catch (error) {
    log.debug("a VM's history was not told", { domain, source: host, reason: messageOf(error) });
    return [];
  }
}

/**
 * Merges the other hosts' answers into the rows. From each host it takes only the cost of moves away from that host,
 * and the migrations that failed there.
 */
export function withTold(rows: readonly HistoryRow[], told: Told): HistoryRow[] {
  return rows.map((row, index) => {
    const from = rows[index - 1];
    const isNext = from?.generation === row.generation - 1;
    const tellers = { cost: isNext ? from.host : undefined, failures: row.host };
    const of = (host: string | undefined): HistoryRow | undefined =>
      told.get(host ?? "")?.find(({ generation }) => generation === row.generation);
    const { hop } = of(tellers.cost) ?? {};
    const { failures } = of(tellers.failures) ?? {};
    return {
      ...row,
      ...(row.hop === undefined && row.recovered === undefined && hop !== undefined && { hop }),
      ...(row.failures === undefined && failures !== undefined && { failures }),
    };
  });
}
