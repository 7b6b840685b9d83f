import { setImmediate } from "node:timers/promises";
import { expect, test } from "vitest";
import { noteEnd } from "../../../../../node/data/domains/guests/guest-end.ts";
import type { DomainSpec } from "../../../../../node/hypervisors/hypervisor.ts";
import { startHosts } from "../../data-hosts.ts";
import { StillHypervisor } from "../../still-hypervisor.ts";

/**
 * A hypervisor that starts a domain only when the test allows it. It stands for a busy host, on which a start takes
 * long.
 */
class SlowHypervisor extends StillHypervisor {
  readonly asked = Promise.withResolvers<string>();
  readonly let = Promise.withResolvers<void>();

  override async start(spec: DomainSpec): Promise<void> {
    this.asked.resolve(spec.id);
    await this.let.promise;
    await super.start(spec);
  }
}

test("a guest that is still being started is never taken for one that has ended", async () => {
  const hypervisor = new SlowHypervisor();
  const { alpha } = await startHosts({ guests: hypervisor });
  const made = alpha.create();
  const id = await hypervisor.asked.promise;
  const looked = noteEnd(id, alpha.parts);
  // `noteEnd` must wait until the domain has started. Give it enough time to end too early, so that the test would
  // notice this mistake.
  for (let turn = 0; turn < 10; turn++) await setImmediate();
  hypervisor.let.resolve();
  await Promise.all([made, looked]);
  expect(await alpha.parts.metadata.domains.get(id)).toMatchObject({ state: "running" });
});
