/**
 * Carries out commands for a VM wherever the VM is. If the VM is on another host, this host sends the command there.
 * The other host carries the command out if it accepts commands from this host. This host does not pass on a command
 * that came from another host. Otherwise that host could use rights that only this host has.
 */

import { quietly } from "../../../protocol/errors.ts";
import { DrainedFile, type DrainNote } from "../../config/drained-file.ts";
import { hostPaths } from "../../config/host-paths.ts";
import type {
  Api,
  ApiCall,
  ApiEvent,
  ApiHandlers,
  Caller,
  FarMethod,
  HopReport,
} from "../../contract/api.ts";
import { callerName } from "../../contract/caller-name.ts";
import { METHODS } from "../../contract/methods.ts";
import { knownPart } from "../../control/commands/command-sender.ts";
import { isShort } from "../../control/commands/far-reading.ts";
import { NodeError } from "../../errors/errors.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import type { ApiDeps } from "../deps.ts";
import { followingMove } from "../forwarding.ts";
import { type DomainElsewhere, domainElsewhere, hostCalled } from "../names.ts";
import { reportsOf } from "./domain-reports.ts";

type Own = Pick<ApiHandlers, FarMethod>;
type Asked<M extends FarMethod> = { method: M; params: Api[M]["params"]; call: ApiCall<M> };

/**
 * Returns the handlers of the commands that also work for a VM on another host. `own` are the handlers for VMs that are
 * on this host.
 */
export function travellingHandlers(deps: ApiDeps, own: Own): Own & Pick<ApiHandlers, "drained"> {
  const at = <M extends FarMethod>(asked: Asked<M>): Promise<Api[M]["result"]> =>
    atItsHost(deps, asked, async () => own[asked.method](asked.params, asked.call));
  return {
    start: (params, call) => at({ method: "start", params, call }),
    stop: (params, call) => at({ method: "stop", params, call }),
    migrate: (params, call) => at({ method: "migrate", params, call }),
    cancel: (params, call) => at({ method: "cancel", params, call }),
    bandwidth: (params, call) => at({ method: "bandwidth", params, call }),
    drained: ({ host }, { caller }) => drained(deps, { host, caller }),
  };
}

async function atItsHost<M extends FarMethod>(
  deps: ApiDeps,
  asked: Asked<M>,
  here: () => Promise<Api[M]["result"]>,
): Promise<Api[M]["result"]> {
  const { method, params, call } = asked;
  if (params.anywhere !== true || call.caller.kind === "host") return here();
  const there = await domainElsewhere(deps, params.domain);
  if (there === undefined) return here();
  // A mistyped destination is refused here, before the VM's host is asked.
  if ("to" in params) hostCalled(deps, params.to);
  const isAboutMigration = method === "cancel" || method === "bandwidth";
  if (isAboutMigration && (await isLeaving(deps, there))) return here();
  return followingMove(deps, there.host, {
    here,
    on: (host) => atOtherHost(deps, { ...there, host }, asked),
  });
}

/**
 * Whether this host has handed the VM over but has not finished the migration yet. Until the migration is finished,
 * only this host knows how it ends.
 */
async function isLeaving({ metadata, data }: ApiDeps, { id }: DomainElsewhere): Promise<boolean> {
  const record = await metadata.domains.get(id);
  if (record === undefined) return false;
  const [seen] = await data()
    .status.reportAll([{ record, generations: [] }])
    .catch(() => []);
  return seen?.outgoing !== undefined;
}

async function atOtherHost<M extends FarMethod>(
  deps: ApiDeps,
  { id, name, host }: DomainElsewhere,
  { method, params, call }: Asked<M>,
): Promise<Api[M]["result"]> {
  const { migrations, commands, peers } = deps;
  const { anywhere: _, ...request } = params;
  const command = { method, params: { ...request, domain: id }, by: callerName(call.caller) };
  try {
    let migration: string | undefined;
    const answer = await commands.send(host, command, (event) => {
      const progress = progressIn(event);
      // A command starts only one migration, so ignore progress of any migration but the first that is reported.
      if (progress === undefined || progress.migration !== (migration ??= progress.migration)) return;
      migrations.note(id, progress, host);
      call.emit(progress as ApiEvent<M>);
    });
    const result = knownPart<unknown>(METHODS[method].result, answer) as Api[M]["result"];
    if (method === "migrate" && isShort(result)) migrations.completed(result as HopReport, host);
    if (method === "cancel") {
      const facts = { domain: name, host: peers.nameOf(host), reason: "the operator" };
      migrations.failed(id, new NodeError("MIGRATION_CANCELLED", facts), host);
    }
    return result;
  } catch (error) {
    if (method === "migrate") migrations.failed(id, nodeErrorOf(error), host);
    throw error;
  }
}

function progressIn(event: unknown): ApiEvent<"migrate"> | undefined {
  // Ignore progress that cannot be read. The migration's result is more important.
  return quietly(() => (isShort(event) ? knownPart(METHODS.migrate.event, event) : undefined));
}

async function drained(
  deps: ApiDeps,
  { host: query, caller }: { host: string | undefined; caller: Caller },
): Promise<Api["drained"]["result"]> {
  const { self, commands } = deps;
  const { host } = query === undefined || caller.kind === "host" ? { host: self } : hostCalled(deps, query);
  if (host === self) return ownDrained(deps);
  const answer = await commands.send(host, { method: "drained", params: {}, by: callerName(caller) });
  return knownPart(METHODS.drained.result, answer);
}

/** Leaves out paused guests, which `start` would resume: another host may not know of the pause. */
async function ownDrained(deps: ApiDeps): Promise<DrainNote[]> {
  const notes = new DrainedFile(hostPaths(deps.dataDir).drained).read();
  const records = (await deps.metadata.domains.list()).filter(({ id }) =>
    notes.some(({ domain }) => domain === id),
  );
  const paused = (await reportsOf(deps, records)).filter(({ look }) => look?.hypervisorState === "suspended");
  return notes.filter(({ domain }) => paused.every(({ record }) => record.id !== domain));
}
