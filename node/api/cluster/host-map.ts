/**
 * Builds the connectivity map of the cluster: asks every member whose messages it receives. If A hears B but B does not
 * hear A, the network is broken in one direction.
 */

import { messageOf } from "../../../protocol/errors.ts";
import type { HostHears } from "../../contract/api.ts";
import { heardBy } from "../../control/membership/heard.ts";
import type { Heard } from "../../control/peers/host-requests.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";

const ANSWER_TIMEOUT_MS = 2_000;
/** At most this many members are asked. Each answer names every member, and nobody could read a larger table. */
const ASKED_MAX = 64;
const KEPT_MS = 5_000;

/** Returns a function that makes the map. If it is called again within 5 s, it returns the same map. */
export function hostMaps(deps: ApiDeps): () => Promise<readonly HostHears[]> {
  let kept: { map: Promise<readonly HostHears[]>; untilMs: number } | undefined;
  return () => {
    const now = performance.now();
    if (kept === undefined || kept.untilMs <= now) kept = { map: hostMap(deps), untilMs: now + KEPT_MS };
    return kept.map;
  };
}

async function hostMap(deps: ApiDeps): Promise<readonly HostHears[]> {
  const { self, hostName, peers, membership } = deps;
  const named = (heard: readonly Heard[]): HostHears["hears"] =>
    heard.map((each) => ({ ...each, hostName: hostNameOf(deps, each.host) }));
  const others = membership.views().filter(({ status }) => status !== "left");
  const rows = others.slice(0, ASKED_MAX).map(async ({ host }): Promise<HostHears> => {
    const row = { host, hostName: peers.nameOf(host) };
    const signal = AbortSignal.timeout(ANSWER_TIMEOUT_MS);
    try {
      const asker = await Promise.race([peers.greet(host), aborted(signal)]);
      return { ...row, hears: named(await asker.ask("hears", {}, signal)) };
    } catch (error) {
      return {
        ...row,
        hears: [],
        silence: messageOf(error),
      };
    }
  });
  return [{ host: self, hostName, hears: named(heardBy(membership)) }, ...(await Promise.all(rows))];
}

/** Rejects when `signal` aborts. */
export function aborted(signal: AbortSignal): Promise<never> {
  return new Promise((_, reject) => {
    signal.addEventListener("abort", () => reject(new Error("the host does not answer")), { once: true });
  });
}
