/**
 * Runs test boots of replicas, on this host or on another one. The other host must allow this one `start` and `migrate`
 * (`sojourn allow`).
 */

import { toType } from "../../../protocol/command-text.ts";
import type { Api, ApiCall, ApiHandlers, Caller, TrialNews, TrialReport } from "../../contract/api.ts";
import { callerName } from "../../contract/caller-name.ts";
import { methodOf } from "../../contract/methods.ts";
import { TrialNews as News } from "../../contract/schemas/trials.ts";
import { knownPart } from "../../control/commands/command-sender.ts";
import { NodeError } from "../../errors/errors.ts";
import { endingWith } from "../backups/backup-methods.ts";
import type { ApiDeps } from "../deps.ts";
import { doubtNotes } from "../doubt-notes.ts";
import { hostCalled } from "../names.ts";
import { refuseJoinedBridge } from "../networks/trial-bridge.ts";
import { type TriedCopies, triedHere } from "./tried-copies.ts";

type Far = "try" | "end-try" | "try-every";
type Host = { host: string; hostName: string };

/**
 * Default time limit of a test boot that another host requested. That host may disappear without ending the test boot.
 */
const FAR_TRIAL_MS = 60 * 60_000;

export function trialHandlers(deps: ApiDeps, tried: TriedCopies): Pick<ApiHandlers, Far | "tried"> {
  return {
    try: async ({ host, ...request }, call) => {
      const { caller, signal } = call;
      const there = otherHost(deps, host, caller);
      const domain = await copiedDomain(deps, request.domain, there);
      const work = async (): Promise<TrialReport> => {
        if (there === undefined) return tryHere(deps, { ...request, domain }, call);
        return ask(deps, there, { method: "try", params: { ...request, domain }, caller }, (event) => {
          // Drop `consoleSocket`: it is a path on the other host, and the client must not connect to that path here.
          const { consoleSocket: _, ...news } = News.safeParse(event).data ?? {};
          if ("text" in news) call.emit(news as TrialNews);
        });
      };
      const end = (): Promise<unknown> => endTry(deps, there, { id: request.id, caller });
      return endingWith(signal, { end, work }).finally(() => tried.forget());
    },
    "end-try": ({ id, host }, { caller }) => endTry(deps, otherHost(deps, host, caller), { id, caller }),
    "try-every": async ({ host, domain: query, schedule }, { caller }) => {
      const there = otherHost(deps, host, caller);
      const domain = await copiedDomain(deps, query, there);
      try {
        const params = { domain, ...(schedule && { schedule }) };
        if (there !== undefined) return await ask(deps, there, { method: "try-every", params, caller });
        await deps.data().trials.schedule(domain, schedule);
        const { name } = (await deps.metadata.domains.get(domain))!;
        return (
          (await triedHere(deps)).find((row) => row.domain === domain) ?? {
            domain,
            name,
            hostName: deps.hostName,
          }
        );
      } finally {
        tried.forget();
      }
    },
    tried: (_, { caller }) => (caller.kind === "host" ? triedHere(deps) : tried.all({ isFresh: true })),
  };
}

/** Returns the host named by `query`; undefined for this host. Commands from other hosts are never forwarded. */
function otherHost(deps: ApiDeps, query: string | undefined, caller: Caller): Host | undefined {
  if (query === undefined || caller.kind === "host") return undefined;
  const found = hostCalled(deps, query);
  return found.host === deps.self ? undefined : found;
}

/**
 * Returns the VM's id. Throws DOMAIN_UNKNOWN, and TRIAL_REFUSED if the test boot is to run on this host, which has no
 * copy.
 */
async function copiedDomain(deps: ApiDeps, query: string, there: Host | undefined): Promise<string> {
  const { metadata, placements, hostName: host } = deps;
  const record = await metadata.domains.find(query);
  if (record !== undefined) return record.id;
  const claim = placements.find(query)?.claim;
  if (claim === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
  if (there !== undefined) return claim.domain;
  const remedy = `${toType`sojourn show ${claim.name}`} lists its replicas; name the host of one with --on`;
  throw new NodeError("TRIAL_REFUSED", {
    domain: claim.name,
    host,
    reason: "that host has no replica",
    remedy,
  });
}

async function tryHere(
  deps: ApiDeps,
  request: Omit<Api["try"]["params"], "host">,
  { caller, emit, signal }: ApiCall<"try">,
): Promise<TrialReport> {
  const { hostName } = deps;
  if (request.bridge !== undefined) await refuseJoinedBridge(deps, request.domain, request.bridge);
  const { trials } = deps.data();
  const isFar = caller.kind === "host";
  const doubted = await doubtNotes(deps, request.domain);
  const { atMs, consoleSocket, warning, ...point } = await trials.begin({
    ...(isFar && { forMs: FAR_TRIAL_MS }),
    ...request,
  });
  if (signal.aborted) await trials.end(request.id);
  const begun = { ...point, takenAt: new Date(atMs).toISOString(), hostName };
  emit({ ...begun, text: "", ...(consoleSocket !== undefined && !isFar && { consoleSocket }) });
  for (const text of [warning ?? [], doubted].flat()) emit({ ...begun, text: `sojourn: ${text}\n` });
  for (;;) {
    const { text, outcome } = await trials.news(request.id);
    if (text !== "") emit({ ...begun, text });
    if (outcome === undefined) continue;
    const { verdict, reason, ms } = outcome;
    const facts = { domain: point.name, host: hostName, reason };
    if (verdict === "failed") throw new NodeError("TRIAL_FAILED", { ...facts, point: point.point });
    if (verdict === "cut-short") throw new NodeError("TRIAL_CUT_SHORT", facts);
    return {
      ...begun,
      ...(request.expect !== undefined && { hasBooted: verdict === "booted" }),
      reason,
      seconds: ms / 1000,
    };
  }
}

async function endTry(
  deps: ApiDeps,
  there: Host | undefined,
  { id, caller }: { id: string; caller: Caller },
): Promise<Api["end-try"]["result"]> {
  if (there !== undefined) return ask(deps, there, { method: "end-try", params: { id }, caller });
  await deps.data().trials.end(id);
  return {};
}

async function ask<M extends Far>(
  { commands }: ApiDeps,
  { host }: Host,
  { method, params, caller }: { method: M; params: Api[M]["params"]; caller: Caller },
  onEvent?: (event: unknown) => void,
): Promise<Api[M]["result"]> {
  const answer = await commands.send(host, { method, params, by: callerName(caller) }, onEvent);
  return knownPart<unknown>(methodOf(method).result, answer) as Api[M]["result"];
}
