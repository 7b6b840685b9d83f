import type { Choice } from "../../../protocol/messages.ts";
import type { ScheduleChange } from "../../../protocol/points/moved-schedules.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { CheckSide } from "../../ipc/check-side.ts";
import type { Outrun, ReplicationRequest, ReplicationSide } from "../../ipc/data-side.ts";
import type { HeldPoints } from "../../ipc/held-points.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Forecasts } from "../forecast/forecasts.ts";
import { changeChoices } from "../replicas/choices.ts";
import type { IncomingPoints } from "../replicas/incoming-points.ts";
import { type MoveDeps, movedSchedules } from "../replicas/terms.ts";
import type { CopyAhead, Replication } from "../replication/replication.ts";

export type ReplicationServiceDeps = MoveDeps & {
  domains: HostDomains;
  forecasts: Forecasts;
  replication: Replication;
  points: IncomingPoints;
  starts: { changed(domain: string): void };
  checks: Pick<CheckSide, "doubted">;
  templates?: readonly string[];
};

export class ReplicationService implements ReplicationSide {
  readonly #deps: ReplicationServiceDeps;
  readonly #copying = new Set<CopyAhead & { query: string; ending: AbortController }>();

  constructor(deps: ReplicationServiceDeps) {
    this.#deps = deps;
  }

  async protect(query: string, request: ReplicationRequest): Promise<DomainRecord> {
    const record = await this.#deps.replication.protect(query, request);
    // libvirt's hook must know of the replica before another host can adopt the VM from it.
    this.#deps.starts.changed(record.id);
    return record;
  }

  async outrun(query: string, host: string): Promise<Outrun | undefined> {
    const { domains, forecasts, replication } = this.#deps;
    const record = await domains.mine(query);
    const schedule = (await replication.terms(record)).schedules.find((each) => each.host === host);
    return schedule && forecasts.outrun(record, schedule);
  }

  async replicaHosts(query: string): Promise<string[]> {
    const { domains, replication } = this.#deps;
    const { schedules } = await replication.terms(await domains.mine(query));
    return schedules.flatMap(({ host, everyMs }) => (everyMs === undefined ? [] : host));
  }

  unprotect(query: string, host?: string): Promise<readonly string[]> {
    return this.#deps.replication.unprotect(query, host);
  }

  failoverBegun(id: string): Promise<void> {
    return this.#deps.replication.changed(id);
  }

  async changesOfMove(query: string, to: string): Promise<ScheduleChange[]> {
    return this.#deps.replication.changesOfMove(await this.#deps.domains.mine(query), to);
  }

  async confirmPoint(id: string, host: string): Promise<void> {
    await this.#deps.replication.confirmPoint(id, host);
  }

  async scheduleComingHere(id: string, to: string): Promise<string | undefined> {
    const changes = await movedSchedules(this.#deps, await this.#deps.domains.mine(id), to);
    return changes.find((change) => change.to === this.#deps.self)?.from;
  }

  async choose(id: string, choice: Choice): Promise<void> {
    await changeChoices(this.#deps, await this.#deps.domains.mine(id), (choices) => [
      ...choices.filter(({ host }) => host !== choice.host),
      choice,
    ]);
  }

  async copyAhead(query: string, to: { host: string; name: string }): Promise<void> {
    const ending = new AbortController();
    const copy = { ...to, query, ending, ended: ending.signal };
    this.#copying.add(copy);
    await this.#deps.replication.copyAhead(query, copy).finally(() => this.#copying.delete(copy));
  }

  async copyAheadLeft(query: string, host: string): Promise<number | undefined> {
    return [...this.#copying].find((copy) => copy.query === query && copy.host === host)?.leftBytes?.();
  }

  async endCopyAhead(query: string, host: string): Promise<void> {
    for (const copy of this.#copying)
      if (copy.query === query && copy.host === host) copy.ending.abort(new Error("the copy was cancelled"));
  }

  async heldPoints(id: string): Promise<HeldPoints> {
    const { points, domains, checks, templates = [] } = this.#deps;
    const held = await points.held(id);
    const { damagedBytes: copiedDamage = 0 } = (await checks.doubted(id)) ?? {};
    const pointsLost = held.setAside && (await points.wouldLose(id));
    return {
      ...held,
      atMove: { ...(pointsLost && { pointsLost }), hasTemplates: templates.length > 0 },
      damagedBytes: (await domains.vbds.sums.damagedBytes(id)) + copiedDamage,
    };
  }
}
