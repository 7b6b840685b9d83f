import { expect, it } from "vitest";
import { hostPaths } from "../../../../../node/config/host-paths.ts";
import { KeptMemory, type KeptMemoryDeps } from "../../../../../node/data/domains/copies/kept-memory.ts";
import { HostDomains, type HostDomainsDeps } from "../../../../../node/data/domains/host-domains.ts";
import {
  DomainReception,
  type IncomingDomainDeps,
} from "../../../../../node/data/migration/destination/incoming-domain.ts";
import { ReceptionRoom } from "../../../../../node/data/transfer/reception-room.ts";
import type { Hypervisor } from "../../../../../node/hypervisors/hypervisor.ts";
import { NO_LOG } from "../../../../../node/system/log.ts";
import { DOMAIN } from "../../../../protocol/destination-story.ts";

/** So much that the memory of the machine that runs this test makes no difference. */
const MUCH = 2 ** 50;

it.each([
  { hypervisor: "qemu", needed: 3 },
  { hypervisor: "xen", needed: 0 },
  { hypervisor: "one that this host lacks", needed: 3 },
])(
  "arriving domains will need $needed parts of the host's memory under $hypervisor",
  ({ hypervisor, needed }) => {
    const paths = hostPaths("/nowhere");
    const hypervisors = new Map<string, Partial<Hypervisor>>([
      ["qemu", {}],
      ["xen", { freeMemoryBytes: async () => MUCH }],
    ]);
    const domains = new HostDomains({ paths, log: NO_LOG, hypervisors } as unknown as HostDomainsDeps);
    const room = new ReceptionRoom({ hostName: "b", paths, limits: { checkMemory: true } });
    const domain = { ...DOMAIN, hypervisor, memoryBytes: MUCH };
    room.promise("m1", { diskBytes: 0, memoryBytes: MUCH });
    room.promise("m2", { diskBytes: 0, memoryBytes: 2 * MUCH });
    const incoming = { migration: "m1", generation: 1, domain, state: "running" as const, source: "A" };
    const reception = new DomainReception(
      {
        domains,
        room,
        keptMemory: new KeptMemory({ paths } as KeptMemoryDeps),
      } as Partial<IncomingDomainDeps> as IncomingDomainDeps,
      incoming,
    );
    expect(Math.round(-reception.spareMemoryBytes() / MUCH) + 0).toBe(needed);
  },
);
