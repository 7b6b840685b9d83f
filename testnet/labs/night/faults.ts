/** Nights that go wrong, on three hosts. Each begins and ends with all VMs at home: two on alpha, and one on beta. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { rmSync, statfsSync } from "node:fs";
import { join } from "node:path";
import { STEPS, type Step } from "../../../protocol/maintain/records.ts";
import { until } from "../../harness/waiting.ts";
import { DISK_BYTES, startTestGuest, type Vm, verifyAll } from "./guests.ts";
import type { Lab } from "./lab.ts";
import type { Machine } from "./machine.ts";

export type Stage = { lab: Lab; vms: readonly Vm[]; alpha: Machine; beta: Machine; gamma: Machine };

/** Short enough to wait for, and long enough for a reboot on a busy machine. */
const TIMEOUT = "--timeout 30s";

/** `full-destination` comes first, because it needs hosts that have no copies yet. */
export const FAULTS: Readonly<Record<string, (stage: Stage) => Promise<void>>> = {
  "full-destination": fullDestination,
  "killed-daemon": killedDaemon,
  "two-operators": twoOperators,
  "lost-host": lostHost,
};

export async function setStage(lab: Lab): Promise<Stage> {
  const [alpha, beta, gamma] = lab.machines as [Machine, Machine, Machine];
  const vms = await Promise.all(
    [alpha, alpha, beta].map((home, index) => startTestGuest(`vm${index + 1}`, home)),
  );
  await beta.host.call("protect", { domain: "vm3", host: "gamma", everyMs: 10_000 });
  await beta.host.call("guard", { domain: "vm3", patience: 3 });
  for (const machine of lab.machines) {
    machine.installHook("maintain");
    machine.installHook("reboot");
    await lab.allow(machine.name);
  }
  await verifyAll(lab, vms, "home");
  return { lab, vms, alpha, beta, gamma };
}

/** The last host with space fills up after the plan was made. */
async function fullDestination({ lab, vms, alpha, beta, gamma }: Stage): Promise<void> {
  const fillers = [fill(gamma)];
  gamma.set("hold", true);
  await lab.type("beta", `maintain gamma alpha --yes --detach ${TIMEOUT}`);
  fillers.push(fill(beta));
  gamma.set("hold", false);
  assert.match((await lab.settled()).says, /stopped at alpha: .*vm1/);
  assert.match(await lab.type("gamma", "status", 1), /sojourn maintain --resume/);
  assert.equal(alpha.hookRuns, 0);
  await verifyAll(lab, vms, "anywhere");
  for (const filler of fillers) rmSync(filler);
  await lab.type("beta", "maintain --resume --yes --timeout 5m");
  assert.deepEqual([alpha.hookRuns, gamma.hookRuns], [1, 1]);
}

/** Leaves too little space for a VM. Returns the file that takes the rest. */
export function fill({ host }: Machine): string {
  const folder = join(host.dataDir, "vbds");
  const { bavail, bsize } = statfsSync(folder);
  execFileSync("fallocate", ["--length", `${bavail * bsize - DISK_BYTES / 2}`, "filler"], { cwd: folder });
  return join(folder, "filler");
}

/** The daemon of alpha is killed as soon as each step is on its disk. */
async function killedDaemon({ lab, alpha, beta }: Stage): Promise<void> {
  const before = [alpha.hookRuns, alpha.reboots];
  const kill = async (): Promise<void> => {
    await alpha.host.kill9();
    lab.say(`  the daemon of alpha is killed in the step ${alpha.step}`);
    await alpha.host.start();
  };
  const killAt = async (step: Step, isDue: () => boolean | Promise<boolean> = () => true): Promise<void> => {
    const ahead = (): number => STEPS.indexOf(alpha.step!) - STEPS.indexOf(step);
    await until(
      `alpha reaches ${step}`,
      async () => ahead() > 0 || (ahead() === 0 && (await isDue())) || undefined,
      { everyMs: 2 },
    );
    await kill();
  };
  const isMoving = async (): Promise<boolean> => {
    const lists = await Promise.all(
      lab.machines.map(({ host }) => host.call("migrations", { lately: true })),
    );
    return lists.flat().some(({ state }) => state === "running");
  };
  alpha.set("hold", true);
  await lab.type("gamma", "maintain beta alpha --yes --detach");
  await until("alpha has its order", () => alpha.step === "waiting" || undefined);
  await kill();
  await killAt("locked");
  assert.equal(beta.step, "done");
  lab.holdsReboots = true;
  await killAt("copying");
  await killAt("draining", isMoving);
  await killAt("servicing");
  await killAt("servicing", () => alpha.has("down"));
  alpha.set("hold", false);
  await killAt("rebooting", () => alpha.has("reboot"));
  lab.holdsReboots = false;
  await killAt("checking", () => !alpha.has("down"));
  await killAt("returning", isMoving);
  assert.equal((await lab.settled()).state, "done");
  assert.deepEqual([alpha.hookRuns - 1, alpha.reboots - 1], before);
}

/** Two runs begin at the same moment: first with a common host, then without one. */
async function twoOperators({ lab, alpha, beta, gamma }: Stage): Promise<void> {
  for (const pair of [
    [gamma, gamma],
    [alpha, beta],
  ] as const) {
    const before = alpha.reboots + beta.reboots + gamma.reboots;
    const tries = await Promise.allSettled(
      [alpha, beta].map(({ host }, index) => host.call("maintain", { hosts: [pair[index]!.name] })),
    );
    const refusals = tries.flatMap((each) => (each.status === "rejected" ? [each.reason.code] : []));
    lab.say(`  ${2 - refusals.length} of the two runs have started`);
    if (refusals.length > 0 || pair[0] === pair[1]) assert.deepEqual(refusals, ["MAINTAIN_BUSY"]);
    assert.equal((await lab.settled()).state, "done");
    assert.equal(alpha.reboots + beta.reboots + gamma.reboots - before, 2 - refusals.length);
  }
}

/** alpha does not come back from its reboot until the run has gone on without it. */
async function lostHost({ lab, vms, alpha, gamma }: Stage): Promise<void> {
  const before = gamma.hookRuns;
  alpha.staysOff = true;
  assert.match(
    await lab.type("beta", `maintain alpha gamma --yes ${TIMEOUT}`, 1),
    /--resume --without alpha/,
  );
  await verifyAll(lab, vms, "anywhere");
  assert.match(await lab.type("gamma", "maintain gamma --yes", 1), /is not over yet/);
  assert.match(await lab.type("beta", "maintain --resume --yes", 1), /alpha does not answer/);
  const resume = "maintain --resume --without alpha --yes --timeout 5m";
  assert.match(await lab.type("beta", resume, 1), /vm3 would have no quorum[\s\S]*sojourn end failover vm3/);
  assert.equal(gamma.hookRuns, before);
  await lab.type("beta", "end failover vm3");
  // The operator has excluded alpha, so it no longer counts.
  alpha.set("down", false);
  assert.match(await lab.type("beta", resume), /done on gamma.*without alpha/);
  alpha.staysOff = false;
  await alpha.boot();
  await until("alpha fetches its VMs", () => alpha.step === "ended" || undefined);
}
