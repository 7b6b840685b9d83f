import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Outrun, ReplicationRequest, ReplicationSide } from "../../ipc/data-side.ts";
import type { HeldPoints } from "../../ipc/held-points.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Forecasts } from "../forecast/forecasts.ts";
import type { IncomingPoints } from "../replication/incoming-points.ts";
import type { Replication } from "../replication/replication.ts";

export type ReplicationServiceDeps = {
  domains: HostDomains;
  forecasts: Forecasts;
  replication: Replication;
  points: IncomingPoints;
};

export class ReplicationService implements ReplicationSide {
  readonly #deps: ReplicationServiceDeps;

  constructor(deps: ReplicationServiceDeps) {
    this.#deps = deps;
  }

  protect(query: string, request: ReplicationRequest): Promise<DomainRecord> {
    return this.#deps.replication.protect(query, request);
  }

  async outrun(query: string, request: ReplicationRequest): Promise<Outrun | undefined> {
    return this.#deps.forecasts.outrun(await this.#deps.domains.mine(query), request);
  }

  unprotect(query: string, host?: string): Promise<readonly string[]> {
    return this.#deps.replication.unprotect(query, host);
  }

  async heldPoints(id: string): Promise<HeldPoints> {
    const { points, domains } = this.#deps;
    return { ...(await points.held(id)), damagedBytes: await domains.vbds.sums.damagedBytes(id) };
  }
}
