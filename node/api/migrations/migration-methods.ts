/** The control API's methods for moving a domain to another host. */

import type { Api, ApiCall, ApiHandlers, HopReport } from "../../contract/api.ts";
import { callerName } from "../../contract/caller-name.ts";
import { NodeError } from "../../errors/errors.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import { recoverGuarded, refuseLeaseless } from "../failover/guarded-commands.ts";
import { domainHere, hostCalled } from "../names.ts";
import type { ApiParts } from "../parts.ts";
import { differencesOf } from "./host-differences.ts";
import { learnMoves, plan } from "./plan.ts";

type Methods = "plan" | "differences" | "migrate" | "cancel" | "bandwidth" | "recover" | "custody";

export function migrationHandlers(parts: ApiParts): Pick<ApiHandlers, Methods> {
  return {
    plan: async ({ domain, ...options }) => plan(parts, await domainHere(parts, domain), options),
    differences: async ({ domain, to }) => {
      const id = await domainHere(parts, domain);
      return (await differencesOf(parts, id))(targetOf(parts, to).host);
    },
    migrate: (params, call) => migrate(parts, params, call),
    cancel: (params) => cancel(parts, params),
    bandwidth: (params) => limitBandwidth(parts, params),
    recover: ({ domain, adopt }, { caller }) =>
      adopt === undefined
        ? recoverGuarded(parts, domain)
        : parts.recovery.recover(domain, { adopt: { ...adopt, user: callerName(caller) } }),
    custody: ({ domain }) => parts.recovery.custody(domain),
  };
}

async function migrate(
  parts: ApiParts,
  { domain, to, options, first = false, generation }: Api["migrate"]["params"],
  { emit, signal }: ApiCall<"migrate">,
): Promise<HopReport> {
  const id = await domainHere(parts, domain, generation);
  const host = targetOf(parts, to);
  const stopListening = parts.onProgress(id, emit);
  signal.addEventListener("abort", stopListening, { once: true });
  try {
    // Do not wait for this answer. It only improves the forecast, and normally arrives before the forecast is made.
    void parts.peers.ask(host.host).then(
      (asker) => learnMoves(parts, asker),
      () => undefined,
    );
    await parts.recovery.knowCustody(id);
    await refuseUnfit(parts, id, host);
    await refuseLeaseless(parts, id, host);
    const to = { host: host.host, name: host.hostName };
    const report = await parts.data().migrations.migrate(id, to, { ...options, first });
    parts.migrations.completed(report);
    return report;
  } catch (error) {
    parts.migrations.failed(id, nodeErrorOf(error));
    if ((error as { code?: string }).code !== "RPC_LOST") throw error;
    throw new NodeError("MIGRATION_INTERRUPTED", { domain, host: host.hostName }, { cause: error });
  } finally {
    stopListening();
  }
}

/**
 * Finds out whether the domain could run at the destination. Throws HOST_UNFIT if not; without this check, the
 * destination would notice it only when everything was copied.
 */
async function refuseUnfit(
  parts: ApiParts,
  id: string,
  { host, hostName }: { host: string; hostName: string },
): Promise<void> {
  const differences = await (await differencesOf(parts, id))(host);
  for (const { text } of differences) parts.log.info("the hosts differ", { domain: id, to: hostName, text });
  const reasons = differences.filter(({ isFatal }) => isFatal).map(({ text }) => text);
  if (reasons.length > 0) throw new NodeError("HOST_UNFIT", { host: hostName, reasons });
}

/**
 * Finds the destination of a migration. Accepts a host that is only suspected to be dead, because it may be alive. If
 * it is dead, the migration waits or ends. Throws HOST_UNKNOWN, HOST_AMBIGUOUS, HOST_DEAD, and HOST_TWICE, because the
 * domain could arrive at either of two machines.
 */
function targetOf(parts: ApiParts, to: string): { host: string; hostName: string } {
  const { self, membership, log } = parts;
  const peer = hostCalled(parts, to);
  if (peer.host === self) return peer;
  const view = membership.view(peer.host);
  if (membership.isTwice(peer.host)) throw new NodeError("HOST_TWICE", { host: peer.hostName });
  if (view?.status === "dead" || view?.status === "left") {
    const seconds = Math.round((performance.now() - view.sinceMs) / 1000);
    throw new NodeError("HOST_DEAD", { host: peer.hostName, status: view.status, seconds });
  }
  if (view?.status === "suspect") {
    log.warn("the destination may be dead", { to: peer.host, name: peer.hostName });
  }
  return peer;
}

/**
 * Finds the domain of a migration. Also finds one that has just been handed over, because this host still knows its
 * migration. `domainHere` would refuse such a domain.
 */
async function domainOfMigration(
  parts: ApiParts,
  { domain: query, generation }: Api["cancel"]["params"],
): Promise<{ id: string; name: string }> {
  if (generation !== undefined) await domainHere(parts, query, generation);
  const found = await parts.metadata.domains.find(query);
  return found ?? { id: await domainHere(parts, query), name: query };
}

async function limitBandwidth(
  parts: ApiParts,
  params: Api["bandwidth"]["params"],
): Promise<Api["bandwidth"]["result"]> {
  const { id, name } = await domainOfMigration(parts, params);
  const migration = await parts.data().migrations.limitBandwidth(id, params.bandwidth);
  if (migration !== undefined) return { domain: id, name, migration };
  await domainHere(parts, id);
  throw new NodeError("MIGRATION_UNKNOWN", { migration: `of ${name}` });
}

async function cancel(parts: ApiParts, params: Api["cancel"]["params"]): Promise<Api["cancel"]["result"]> {
  const { id, name } = await domainOfMigration(parts, params);
  const migration = await parts.data().migrations.cancel(id);
  if (migration !== undefined) return { domain: id, name, migration, hostName: parts.hostName };
  await domainHere(parts, id);
  throw new NodeError("MIGRATION_UNKNOWN", { migration: `of ${name}` });
}
