/** The control API's methods that list the members and their states, and report changes. */

import type { ApiCall, ApiHandlers, WatchEvent } from "../../contract/api.ts";
import { dependingOn } from "../../contract/network-dependence.ts";
import type { ApiDeps } from "../deps.ts";
import { refuseLeaving } from "../failover/failover-commands.ts";
import { FarMigrations } from "../migrations/far-migrations.ts";
import type { BookedMigration } from "../migrations/migration-book.ts";
import { networkRows } from "../networks/network-rows.ts";
import { hostMaps } from "./host-map.ts";
import type { Inventories } from "./inventories.ts";
import { listedMembers, memberRows, quarrelEvents } from "./member-rows.ts";
import { placedState } from "./placed-rows.ts";

type Methods = "hosts" | "members" | "host-map" | "watch" | "leave";

export function memberHandlers(deps: ApiDeps, inventories: Inventories): Pick<ApiHandlers, Methods> {
  const { self, hostName, membership } = deps;
  const far = new FarMigrations(deps);
  return {
    hosts: async () => {
      const told = await inventories.all();
      return (await memberRows(deps)).map((row) => {
        const { freeMemoryBytes } = told.get(row.host) ?? {};
        return freeMemoryBytes === undefined ? row : { ...row, freeMemoryBytes };
      });
    },
    members: async () => listedMembers(deps, await memberRows(deps)),
    "host-map": hostMaps(deps),
    watch: async (_, call) => {
      const stops = [far.watch(), deps.eventLog.changes.onChange((host) => host && void far.changed(host))];
      return watch(deps, call).finally(() => {
        for (const stop of stops) stop();
      });
    },
    leave: async () => {
      await refuseLeaving(deps);
      const domains = await deps.domainCount();
      const notes = dependingOn(networkRows(deps), self).map(({ says, remedy }) =>
        remedy === undefined ? says : `${says}; ${remedy}`,
      );
      await membership.leave();
      deps.stop();
      return { host: self, hostName, domains, ...(notes.length > 0 && { notes }) };
    },
  };
}

type DomainEvent = Extract<WatchEvent, { kind: "domain" }>;

async function watch(deps: ApiDeps, { emit, signal }: ApiCall<"watch">): Promise<{ ended: true }> {
  for (const event of quarrelEvents(deps)) emit(event);
  const { membership, placements, peers, migrations } = deps;
  const at = (): string => new Date().toISOString();
  /**
   * The last event that was sent about each VM and migration. A VM's record also changes in fields that events do not
   * contain, so a new event is sent only if it differs from the last one.
   */
  const told = new Map<string, string>();
  const tellDomain = (domain: string): void => {
    const event = domainEvent(deps, domain);
    const text = JSON.stringify(event);
    if (told.get(domain) === text) return;
    told.set(domain, text);
    emit({ ...event, at: at() });
  };
  const tellMigration = (migration: BookedMigration): void => {
    const event = migrationEvent(deps, migration);
    const text = JSON.stringify(event);
    if (told.get(migration.id) === text) return;
    told.set(migration.id, text);
    const { leftSeconds } = migration.progress ?? {};
    const isRunning = migration.endedAt === undefined && leftSeconds !== undefined;
    emit({ ...event, ...(isRunning && { leftSeconds }), at: at() });
  };
  const forget = [
    membership.onChange(({ host, from, to }) => {
      if (from === to) return;
      const hostName = peers.nameOf(host);
      emit({
        kind: "member",
        at: at(),
        host,
        hostName,
        ...(from === undefined ? {} : { from }),
        ...(to === undefined ? {} : { to }),
      });
    }),
    placements.onChange(tellDomain),
    migrations.onChange(tellMigration),
  ];
  try {
    await new Promise<void>((resolve) => {
      if (signal.aborted) resolve();
      signal.addEventListener("abort", () => resolve(), { once: true });
    });
  } finally {
    for (const each of forget) each();
  }
  return { ended: true };
}

/**
 * Makes the event for a migration that has entered a new phase. Progress within a phase causes no event; `migrate`
 * and `list` show it.
 */
function migrationEvent(
  { placements }: ApiDeps,
  { domain, fromName, toName, state, progress }: BookedMigration,
): Omit<Extract<WatchEvent, { kind: "migration" }>, "at"> {
  const name = placements.view(domain)?.claim.name ?? domain;
  const phase = state === "running" ? progress?.phase : undefined;
  return { kind: "migration", domain, name, fromName, toName, state, ...(phase !== undefined && { phase }) };
}

function domainEvent(deps: ApiDeps, domain: string): Omit<DomainEvent, "at"> {
  const view = deps.placements.view(domain);
  if (view === undefined) return { kind: "domain", domain };
  const { claim, others } = view;
  const { name, host, hostName, generation } = claim;
  const conflict = others.map((other) => other.hostName);
  return {
    kind: "domain",
    domain,
    name,
    host,
    hostName,
    generation,
    state: placedState(deps, claim),
    ...(conflict.length === 0 ? {} : { conflict }),
  };
}
