/**
 * Finds pairs of hosts with no route between them, and relays that a guest depends on. Each host knows only its own
 * routes, so this asks the hosts behind NAT, if there are any.
 */

import type { Api } from "../../contract/api.ts";
import { isShort } from "../../control/commands/far-reading.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { singleRelays } from "./single-relays.ts";
import { dataWayTo } from "./way-rows.ts";

export type WeakWays = Api["weak-ways"]["result"];
export type WeakWaysOfHost = WeakWays & { hostName: string };

/** Report a missing route only after this long: a host that has just died or returned lacks one for some seconds. */
const PATIENCE_MS = 15_000;
/** Timeout for other hosts' answers. It is short because `status` is called often. */
const ANSWER_MS = 2_000;
const KEPT_MS = 5_000;
const ASKED_MAX = 64;

/** Returns the hosts that this one cannot reach, and the relays on which its guests depend. */
export async function ownWeakWays(deps: ApiDeps): Promise<WeakWays> {
  const { failover, membership, placements } = deps;
  // Many hosts may share a relay. Ask it only once.
  const asked = new Map<string, Promise<boolean>>();
  const refusesData = (relay: string): Promise<boolean> => {
    if (!asked.has(relay))
      asked.set(
        relay,
        deps.reach.termsOf(relay).then((terms) => terms?.carriesData === false),
      );
    return asked.get(relay)!;
  };
  const [missing, relays] = await Promise.all([
    Promise.all(membership.active().map((host) => missingWay(deps, host, refusesData))),
    singleRelays(deps, failover.domains),
  ]);
  const pairs = [...relays].flatMap(([domain, names]) =>
    names.map((relayName) => ({ relayName, name: placements.view(domain)?.claim.name ?? domain })),
  );
  return {
    missing: missing.flat(),
    singleRelays: [...Map.groupBy(pairs, ({ relayName }) => relayName)].map(([relayName, all]) => ({
      relayName,
      domains: all.map(({ name }) => name),
    })),
  };
}

async function missingWay(
  deps: ApiDeps,
  host: string,
  refusesData: (relay: string) => Promise<boolean>,
): Promise<WeakWays["missing"]> {
  const view = deps.membership.view(host);
  const way = deps.reach.wayTo(host);
  if (view?.status !== "alive") return [];
  const hostName = hostNameOf(deps, host);
  if (way?.kind === "none") {
    const isLasting = performance.now() - Math.max(way.sinceMs, view.sinceMs) >= PATIENCE_MS;
    return isLasting ? [{ hostName, obstacle: way.obstacle, reason: way.reason }] : [];
  }
  if (way?.kind !== "relayed" || !(await refusesData(way.relay))) return [];
  const data = await dataWayTo(deps, host);
  if (data?.kind !== "none") return [];
  return [{ hostName, obstacle: "not-carried", reason: data.says.replace(/^none: /, "") }];
}

/** Returns a function that collects the cluster's missing routes and critical relays. Caches answers for 5 s. */
export function clusterWeakWays(deps: ApiDeps): () => Promise<WeakWaysOfHost[]> {
  let kept: { answers: Promise<WeakWaysOfHost[]>; untilMs: number } | undefined;
  return async () => {
    const now = performance.now();
    if (kept === undefined || kept.untilMs <= now)
      kept = { answers: askOthers(deps), untilMs: now + KEPT_MS };
    const [own, others] = await Promise.all([ownWeakWays(deps), kept.answers]);
    return [{ ...own, hostName: deps.hostName }, ...others];
  };
}

async function askOthers(deps: ApiDeps): Promise<WeakWaysOfHost[]> {
  const { membership, reach, reader } = deps;
  const isBehindNat = (host: string): boolean =>
    ["punched", "relayed"].includes(reach.wayTo(host)?.kind ?? "") || deps.isHidden(host);
  const hosts = membership.active().filter(isBehindNat).slice(0, ASKED_MAX);
  const answers = hosts.map(async (host): Promise<WeakWaysOfHost[]> => {
    // Ignore the error: `status` will name the host as silent.
    const told = await reader
      .read(host, { method: "weak-ways", params: {} }, ANSWER_MS)
      .catch(() => undefined);
    if (told === undefined) return [];
    const [missing, relays] = [told.missing.filter(isShort), told.singleRelays.filter(isShort)];
    return [{ hostName: hostNameOf(deps, host), missing, singleRelays: relays }];
  });
  return (await Promise.all(answers)).flat();
}
