/** Finds out whether a VM on another host would reach its LAN. That host tries the real way. */

import type { NetworkView } from "../../../protocol/networks/records.ts";
import { isExit } from "../../../protocol/networks/roles.ts";
import type { Api } from "../../contract/api.ts";
import { OBSTACLE_LENGTH_MAX } from "../../control/networks/signed-record.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";

const ANSWER_MS = 15_000;

/** Answers `network-reach`. */
export async function reachHere(deps: ApiDeps, id: string): Promise<Api["network-reach"]["result"]> {
  const { networks, self } = deps;
  const parts = networks.all().find((network) => network.id === id)?.parts ?? [];
  const exits = parts.filter(isExit).map(({ host }) => host);
  const isLinked = networks.links(id).some(({ peer, state }) => state === "up" && exits.includes(peer));
  if (exits.length === 0 || exits.includes(self) || isLinked) return {};
  const tries = exits.map(async (exit) => {
    const reason = await networks.whyNoLink(exit);
    if (reason !== undefined) throw new Error(`${hostNameOf(deps, exit)}: ${reason}`);
  });
  return Promise.any(tries).then(
    () => ({}),
    ({ errors }: AggregateError) => ({ problem: `it gets no link to ${(errors[0] as Error).message}` }),
  );
}

/** Returns why the host gets no link to a tied host or the gateway; undefined if it does, or cannot be asked. */
export async function whyUnlinkable(
  deps: ApiDeps,
  { id, parts }: NetworkView,
  host: string,
): Promise<string | undefined> {
  const part = parts.find((each) => each.host === host);
  if (part === undefined || isExit(part) || !deps.membership.active().includes(host)) return undefined;
  const question = { method: "network-reach", params: { id } } as const;
  const answer = await deps.reader.read(host, question, ANSWER_MS).catch(() => undefined);
  return answer?.problem?.slice(0, OBSTACLE_LENGTH_MAX);
}
