import { setImmediate } from "node:timers/promises";
import { expect, test } from "vitest";
import { hasGuestEnded, noteEnd } from "../../../../../node/data/domains/guests/guest-end.ts";
import type { DomainSpec, DomainStatus } from "../../../../../node/hypervisors/hypervisor.ts";
import { until } from "../../../../../testnet/harness/waiting.ts";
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

/** Lets a test delay or fail the next answers about a guest's state, as `xl` may on a host that boots. */
class BootingHypervisor extends StillHypervisor {
  readonly beforeAnswers: (() => unknown)[] = [];

  override async status(id: string) {
    await this.beforeAnswers.shift()?.();
    return super.status(id);
  }
}

async function afterPowerCut() {
  const hypervisor = new BootingHypervisor();
  const { alpha } = await startHosts({ guests: hypervisor });
  const id = await alpha.create();
  await alpha.kill();
  hypervisor.guests.clear();
  const state = async () => (await alpha.parts.domains.mine(id)).state;
  return { hypervisor, alpha, id, state };
}

test("a guest has crashed with its host, also if its end is reported during the start-up check", async () => {
  const { hypervisor, alpha, id, state } = await afterPowerCut();
  const asked = Promise.withResolvers<void>();
  let noted: Promise<void> | undefined;
  hypervisor.beforeAnswers.push(
    () => {
      // Xen's adapter begins to watch at the first question, and then reports each missing guest.
      noted = noteEnd(id, alpha.parts);
      return asked.promise;
    },
    async () => {
      asked.resolve();
      await expect.poll(() => alpha.parts.domains.startUp.haveBegun).toBe(true);
    },
  );
  await alpha.start();
  await noted;
  expect(await state()).toBe("crashed");
});

test.each(["the start-up check", "a report of its end"])(
  "a guest has crashed with its host, if the hypervisor fails at first and %s comes next",
  async (next) => {
    const { hypervisor, alpha, id, state } = await afterPowerCut();
    const fail = () => Promise.reject(new Error("xl: cannot init xl context"));
    hypervisor.beforeAnswers.push(fail);
    await alpha.start();
    if (next === "the start-up check") hypervisor.beforeAnswers.push(fail);
    else await noteEnd(id, alpha.parts);
    await until("its end is recorded", async () => (await state()) !== "running" || undefined);
    expect(await state()).toBe("crashed");
  },
);

test("a guest has not ended while it is silent", async () => {
  const after = (...statuses: DomainStatus[]) =>
    hasGuestEnded({ status: async () => statuses.shift()! }, "web");
  const silent = { state: "crashed", isSilent: true } as const;
  expect(await after(silent, { state: "crashed" })).toBe(true);
  expect(await after(silent, { state: "running" })).toBe(false);
});
