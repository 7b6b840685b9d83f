/** Tests what an adoption does with the guests that the adopter and the former owner have already. */

import { expect, test } from "vitest";
import { startHosts } from "../data-hosts.ts";

test("an adoption from a replica boots, and never resumes a guest that a killed fence has left", async () => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  await alpha.protect(id, beta);
  beta.hypervisor.guests.set(id, "running");
  await beta.hypervisor.suspend(id);
  expect((await beta.adopt(id)).did).toContain("from its replica");
  expect(beta.hypervisor.guests.get(id)).toBe("running");
  // Only a guest that was resumed keeps the export names of an earlier generation.
  expect(await beta.parts.metadata.domains.get(id)).not.toHaveProperty("guestGeneration");
});

test.each(["suspended", "running"] as const)(
  "the guest of a VM that arrived paused, and is %s now, survives its owner's adoption in that state",
  async (state) => {
    const { alpha, beta } = await startHosts();
    const id = await alpha.create();
    await alpha.hypervisor.suspend(id);
    await alpha.migrate(id, beta);
    expect(await beta.parts.metadata.domains.get(id)).toMatchObject({ state: "suspended", generation: 2 });
    beta.hypervisor.guests.set(id, state);
    await beta.adopt(id, { heard: 2 });
    expect(beta.hypervisor.guests.get(id)).toBe(state);
    expect(await beta.parts.metadata.domains.get(id)).toMatchObject({
      state,
      generation: 3,
      guestGeneration: 2,
    });
  },
);

test.each(["frozen guest", "disk", "replica"])(
  "an adoption from the %s takes the settings that belong to its disks",
  async (from) => {
    const { alpha, beta } = await startHosts();
    const id = await alpha.create();
    await alpha.protect(id, beta);
    const atPoint = await alpha.parts.domains.mine(id);
    const later = { ...atPoint, config: '{"seed":2}' };
    await alpha.parts.domains.store({ domain: later });
    const handedOver = Promise.withResolvers<void>();
    alpha.process.steps.on = (step) => {
      if (step !== "source-after-handover-persist") return undefined;
      handedOver.resolve();
      return "kill";
    };
    // Blocks that are written at the freeze stay behind.
    const migrateOut = alpha.hypervisor.migrateOut.bind(alpha.hypervisor);
    alpha.hypervisor.migrateOut = async (domain) => {
      const memory = await migrateOut(domain);
      const write = (): Promise<void> => alpha.write(id, { block: 0, byte: 1, count: 250 });
      return from === "replica" ? { ...memory, freeze: () => write().then(memory.freeze) } : memory;
    };
    alpha.migrate(id, beta).catch(() => undefined);
    await handedOver.promise;
    await alpha.kill();
    if (from === "disk") beta.hypervisor.guests.clear();
    else beta.hypervisor.guests.set(id, "suspended");

    expect((await beta.adopt(id)).did).toContain(`from its ${from}`);
    expect((await beta.parts.domains.mine(id)).config).toBe((from === "replica" ? atPoint : later).config);
  },
);

test("a former owner suspends its guest even if it cannot note that the VM has left", async () => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  await alpha.protect(id, beta);
  await beta.adopt(id);
  const [asked, theirs] = [await alpha.service.recovery.testify(id), await beta.service.recovery.testify(id)];
  const leaves = () => Promise.reject(new Error("no space left on device"));
  Object.assign(alpha.hypervisor, { manager: { resting: { leaves } } });
  const fence = () => alpha.service.recovery.carryOut(id, { asked, theirs, description: undefined });
  await expect(fence()).rejects.toThrow("no space");
  Object.assign(alpha.hypervisor, { manager: undefined });
  expect(alpha.hypervisor.guests.get(id)).toBe("suspended");
  await fence();
  expect(alpha.hypervisor.guests.has(id)).toBe(false);
});
