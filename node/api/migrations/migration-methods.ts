/** The control API's methods for moving a VM to another host. */

import { allDone } from "../../../storage/queues.ts";
import type { Api, ApiCall, ApiHandlers, HopReport } from "../../contract/api.ts";
import { callerName } from "../../contract/caller-name.ts";
import { NodeError } from "../../errors/errors.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import { refuseUnchecked } from "../checks/check-methods.ts";
import type { ApiDeps } from "../deps.ts";
import { farDoubtNotes } from "../doubt-notes.ts";
import { recoverGuarded, refuseLeaseless } from "../failover/failover-commands.ts";
import { domainElsewhere, domainHere, hostCalled } from "../names.ts";
import { differencesOf } from "./host-differences.ts";
import { learnMoves, plan } from "./plan.ts";

type Methods = "plan" | "differences" | "migrate" | "cancel" | "bandwidth" | "recover" | "custody";

export function migrationHandlers(deps: ApiDeps): Pick<ApiHandlers, Methods> {
  return {
    plan: async ({ domain, ...options }) => plan(deps, await domainHere(deps, domain), options),
    differences: async ({ domain, to, forceCpu }) => {
      const there = await domainElsewhere(deps, domain);
      const doubted = there === undefined ? [] : await farDoubtNotes(deps, there);
      if (doubted.length > 0) return doubted.map((text) => ({ text, isFatal: false }));
      const id = await domainHere(deps, domain);
      return (await differencesOf(deps, id, forceCpu))(targetOf(deps, to).host);
    },
    migrate: (params, call) => migrate(deps, params, call),
    cancel: (params) => cancel(deps, params),
    bandwidth: (params) => limitBandwidth(deps, params),
    recover: ({ domain, adopt }, { caller }) =>
      adopt === undefined
        ? recoverGuarded(deps, domain)
        : deps.recovery.recover(domain, { adopt: { ...adopt, user: callerName(caller) } }),
    custody: ({ domain }) => deps.recovery.custody(domain),
  };
}

async function migrate(
  deps: ApiDeps,
  {
    domain,
    to,
    options,
    first = false,
    forceCpu = false,
    check = false,
    generation,
  }: Api["migrate"]["params"],
  { emit, signal }: ApiCall<"migrate">,
): Promise<HopReport> {
  const id = await domainHere(deps, domain, generation);
  const host = targetOf(deps, to);
  if (host.host !== deps.self) await deps.versions.refuse(host.host);
  if (check) {
    await refuseUnchecked(deps, { domain: id, host: host.host }, signal);
    // The VM may have moved during the check.
    await domainHere(deps, id, generation);
  }
  const stopListening = deps.onProgress(id, emit);
  signal.addEventListener("abort", stopListening, { once: true });
  try {
    // Do not wait for this answer. It only improves the forecast, and normally arrives before the forecast is made.
    void deps.peers.ask(host.host).then(
      (asker) => learnMoves(deps, asker),
      () => undefined,
    );
    // Ignore the error: the migration dials again.
    if (host.host !== deps.self)
      deps
        .data()
        .migrations.dialAhead(host.host)
        .catch(() => undefined);
    await allDone([deps.recovery.knowCustody(id), refuseUnfit(deps, id, { ...host, forceCpu })]);
    await refuseLeaseless(deps, id, host);
    const to = { host: host.host, name: host.hostName };
    const report = await deps.data().migrations.migrate(id, to, { ...options, first });
    deps.migrations.completed(report);
    return report;
  } catch (error) {
    deps.migrations.failed(id, nodeErrorOf(error));
    if ((error as { code?: string }).code !== "RPC_LOST") throw error;
    throw new NodeError("MIGRATION_INTERRUPTED", { domain, host: host.hostName }, { cause: error });
  } finally {
    stopListening();
  }
}

/**
 * Finds out whether the VM could run at the destination. Throws HOST_UNFIT if not; without this check, the destination
 * would notice it only when everything was copied.
 */
async function refuseUnfit(
  deps: ApiDeps,
  id: string,
  { host, hostName, forceCpu }: { host: string; hostName: string; forceCpu: boolean },
): Promise<void> {
  const differences = await (await differencesOf(deps, id, forceCpu))(host);
  for (const { text } of differences) deps.log.info("the hosts differ", { domain: id, to: hostName, text });
  const reasons = differences.filter(({ isFatal }) => isFatal).map(({ text }) => text);
  if (reasons.length > 0) throw new NodeError("HOST_UNFIT", { host: hostName, reasons });
}

/**
 * Finds the destination of a migration. Accepts a host that is only suspected to be dead, because it may be alive. If
 * it is dead, the migration waits or ends. Throws HOST_UNKNOWN, HOST_AMBIGUOUS, HOST_DEAD, and HOST_TWICE, because the
 * VM could arrive at either of two machines.
 */
function targetOf(deps: ApiDeps, to: string): { host: string; hostName: string } {
  const { self, membership, log } = deps;
  const peer = hostCalled(deps, to);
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
 * Finds the VM of a migration. Also finds one that has just been handed over, because this host still knows its
 * migration. `domainHere` would refuse such a VM.
 */
async function domainOfMigration(
  deps: ApiDeps,
  { domain: query, generation }: Api["cancel"]["params"],
): Promise<{ id: string; name: string }> {
  if (generation !== undefined) await domainHere(deps, query, generation);
  const found = await deps.metadata.domains.find(query);
  return found ?? { id: await domainHere(deps, query), name: query };
}

async function limitBandwidth(
  deps: ApiDeps,
  params: Api["bandwidth"]["params"],
): Promise<Api["bandwidth"]["result"]> {
  const { id, name } = await domainOfMigration(deps, params);
  const migration = await deps.data().migrations.limitBandwidth(id, params.bandwidth);
  if (migration !== undefined) return { domain: id, name, migration };
  await domainHere(deps, id);
  throw new NodeError("MIGRATION_UNKNOWN", { migration: `of ${name}` });
}

async function cancel(deps: ApiDeps, params: Api["cancel"]["params"]): Promise<Api["cancel"]["result"]> {
  const { id, name } = await domainOfMigration(deps, params);
  const migration = await deps.data().migrations.cancel(id);
  if (migration !== undefined) return { domain: id, name, migration, hostName: deps.hostName };
  await domainHere(deps, id);
  throw new NodeError("MIGRATION_UNKNOWN", { migration: `of ${name}` });
}
