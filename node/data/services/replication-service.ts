import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Outrun, ProtectionWish, ReplicationSide } from "../../ipc/data-side.ts";
import type { HeldPoints } from "../../ipc/held-points.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Forecasts } from "../forecast/forecasts.ts";
import type { IncomingPoints } from "../replication/incoming-points.ts";
import type { Protections } from "../replication/protections.ts";

export type ReplicationServiceParts = {
  domains: HostDomains;
  forecasts: Forecasts;
  protections: Protections;
  points: IncomingPoints;
};

export class ReplicationService implements ReplicationSide {
  readonly #parts: ReplicationServiceParts;

  constructor(parts: ReplicationServiceParts) {
    this.#parts = parts;
  }

  protect(query: string, wish: ProtectionWish): Promise<DomainRecord> {
    return this.#parts.protections.protect(query, wish);
  }

  async outrun(query: string, wish: ProtectionWish): Promise<Outrun | undefined> {
    return this.#parts.forecasts.outrun(await this.#parts.domains.mine(query), wish);
  }

  unprotect(query: string, host?: string): Promise<readonly string[]> {
    return this.#parts.protections.unprotect(query, host);
  }

  heldPoints(id: string): Promise<HeldPoints> {
    return this.#parts.points.held(id);
  }
}
