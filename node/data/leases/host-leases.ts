/** Connects the leases to the journal and to the migrations of this host. */

import { isBeforeHandover } from "../../../protocol/source.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { NodeError } from "../../errors/errors.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { OutgoingMigration } from "../migration/source/outgoing-migration.ts";
import { Leases, type LeasesDeps } from "./leases.ts";

export type HostLeasesDeps = Omit<
  LeasesDeps,
  "ownGeneration" | "keepAway" | "refuseLeaving" | "cancelMigration"
> & {
  self: string;
  metadata: Metadata;
  domains(): Pick<HostDomains, "exclusive" | "vbds">;
  outgoing(id: string): OutgoingMigration | undefined;
};

export function hostLeases({ self, metadata, domains, outgoing, ...deps }: HostLeasesDeps): Leases {
  const cancelled = new WeakSet<OutgoingMigration>();
  return new Leases({
    ...deps,
    ownGeneration: async (id) => {
      const record = await metadata.domains.get(id);
      return record?.owner === self ? record.generation : undefined;
    },
    keepAway: (id) =>
      domains().exclusive(id, async () => {
        const record = await metadata.domains.get(id);
        if (record === undefined || record.owner === self || deps.isMoving(id)) return;
        const spec = domains().vbds.spec(record, await metadata.vbds.list(id));
        await deps.hypervisors.get(record.hypervisor)?.manager?.resting.staysAway(spec);
      }),
    refuseLeaving: ({ id, name }) => {
      const migration = outgoing(id)?.context.migration;
      if (migration !== undefined) throw new NodeError("MIGRATION_BUSY", { domain: name, migration });
    },
    cancelMigration: (id, reason) => {
      const migration = outgoing(id);
      if (migration === undefined) return false;
      if (migration.isLeaving) return true;
      if (!cancelled.has(migration) && isBeforeHandover(migration.state))
        void migration.cancel(reason).catch(() => undefined);
      cancelled.add(migration);
      return false;
    },
  });
}
