/** Tests what a source undoes when its host has crashed during a migration. */

import { expect, test } from "vitest";
import { DomainFolder } from "../../../../../node/hypervisors/domain-folder.ts";
import { Elsewhere } from "../../../../../node/hypervisors/libvirt/elsewhere.ts";
import {
  LibvirtRestingDomains,
  type RestingDeps,
} from "../../../../../node/hypervisors/libvirt/resting-domains.ts";
import { startHosts } from "../../data-hosts.ts";

const UUID = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001";

test("libvirt may start the VM again, also if it answers only after the migration was aborted", async () => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create({ config: JSON.stringify({ uuid: UUID }) });
  const reached = Promise.withResolvers<void>();
  alpha.process.steps.on = (step) => {
    if (step !== "source-freezing") return undefined;
    reached.resolve();
    return "kill";
  };
  alpha.migrate(id, beta).catch(() => undefined);
  await reached.promise;
  await alpha.kill();

  // The host boots with the file that libvirt's adapter writes when the memory copy begins.
  const { dataDir, runDir } = alpha.parts.paths;
  const elsewhere = new Elsewhere(dataDir);
  await elsewhere.leaves(UUID, []);
  const folderOf = (id: string): DomainFolder => new DomainFolder({ runDir, id });
  const resting = new LibvirtRestingDomains({ elsewhere, folderOf } as RestingDeps);
  Object.assign(alpha.hypervisor, {
    manager: { resting, uuidOf: () => UUID, watchGuests: () => {} },
    status: async () => ({ state: "shutoff", isSilent: true }),
  });
  await alpha.start();
  await expect.poll(() => alpha.parts.metadata.journal.list(), { interval: 5 }).toEqual([]);
  expect(await elsewhere.hasLeft(UUID)).toBe(false);
});
