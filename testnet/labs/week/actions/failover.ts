/** A host is lost, the VM goes on from a replica, and the host comes back. */

import type { Action } from "../action.ts";
import { adoptSettings, filesOn, statesOn, withPoint } from "../copies.ts";
import { eventually, Fault } from "../fault.ts";
import { includes, type State } from "../history.ts";
import { HOSTS, NEIGHBOUR } from "../model.ts";
import type { Operator } from "../operator.ts";
import { textOf, untilMembersAgree } from "../report-checks.ts";
import { command, OWNER, optionOf, type Step, step } from "../steps.ts";

/** A failover takes about 30 s. */
const FAILOVER_WITHIN_MS = 90_000;
const EXIT_UNDECIDED = 4;
/** The lost host's other VMs have no failover, so this advice is right for them. */
const RECOVER_ADVICE = new RegExp(`sojourn recover(?! ${NEIGHBOUR})`);

/** `lose power` or `lose everything`, which takes the host's disk too. `with beta` strikes a second host at once. */
const lose: Action = {
  verb: "lose",
  weight: (model) => (model.down.size > 0 ? 0 : model.keepers.length > 0 ? 6 : 1),
  draw: (_, dice) => step(dice.chance(0.8) ? OWNER : dice.pick(HOSTS), "lose power"),
  isPossible(model, step) {
    const isBadDay = struckBy(step).length > 1 || step.words.includes("everything");
    // The model does not know what an adoption of a changed replica should give.
    const mayAdopt = model.tampered.size === 0 && model.full.size === 0;
    return model.isWhole && (mayAdopt || !(model.vm.hasFailover || isBadDay));
  },
  async run(operator, step) {
    const { model, site } = operator;
    const { vm } = model;
    const [hosts, isForGood] = [struckBy(step), step.words.includes("everything")];
    const wasRunning = model.isRunning && hosts.includes(vm.owner);
    const restart = wasRunning ? (await operator.show(vm.owner)).restart : undefined;
    await Promise.all(hosts.map((host) => (isForGood ? site.erase(host) : site.cutPower(host))));
    for (const host of hosts) {
      model.down.add(host);
      if (isForGood) model.erased(host);
    }
    if (wasRunning) vm.state = "crashed";
    if (model.lacksQuorum) await untilWithoutQuorum(operator);
    else if (restart !== undefined) await followFailover(operator, { isPromised: restart.state === "ready" });
  },
};

function struckBy(step: Step): string[] {
  return HOSTS.filter((host) => host === step.host || host === optionOf(step, "with"));
}

/** Waits until the last host knows that it is alone, and its lease is over. */
async function untilWithoutQuorum(operator: Operator): Promise<void> {
  const { model } = operator;
  await untilMembersAgree(operator);
  await eventually(async () => {
    const { restart, state } = await operator.show(model.up[0]!);
    const isOver = !restart?.leaseSeconds && restart?.takesOver === undefined && state !== "running";
    operator.expect(isOver, "failover-advice", `one voter is up, and says ${state}: ${restart?.says}`);
  });
}

/** Waits until another host runs the VM, or all say that none can. */
async function followFailover(operator: Operator, { isPromised }: { isPromised: boolean }): Promise<void> {
  const { model, site } = operator;
  const lost = model.vm.owner;
  const sinceMs = Date.now();
  // A host may still be storing a point that arrived just before the loss. Wait until all hosts have noticed the loss;
  // the lease ends much later.
  await untilMembersAgree(operator);
  const held = new Map<string, State[]>();
  for (const host of model.up) held.set(host, await statesOn(operator, host));
  let advice: string | undefined;
  const winner = await eventually(async () => {
    const details = await Promise.all(model.up.map((host) => operator.show(host)));
    const running = model.up.find(
      (host, index) => details[index]!.hostName === host && details[index]!.state === "running",
    );
    if (running !== undefined) return running;
    for (const [index, host] of model.up.entries()) {
      if (details[index]!.restart?.state !== "electing") continue;
      const text = textOf(await site.call(host, "status", {}));
      if (RECOVER_ADVICE.test(text)) advice = `${host} says: ${text}`;
    }
    if (!isPromised && details.every(({ restart }) => restart?.state === "waits")) return undefined;
    throw new Fault(
      "not-done",
      `no host takes over: ${details.map(({ restart }) => restart?.says).join(" | ")}`,
    );
  }, FAILOVER_WITHIN_MS);
  if (winner === undefined) return;
  // The guest runs a moment before its replication goes on, and `goOnFrom` takes the schedules as they are shown.
  if (model.vm.schedules.has(winner))
    await eventually(async () => {
      const { protection = [] } = await operator.show(winner);
      operator.expect(protection.length > 0, "false-settings", `the replication has ended on ${winner}`);
    });
  await goOnFrom(operator, { host: winner, candidates: held.get(winner)!, sinceMs });
  operator.expect(
    advice === undefined,
    "failover-advice",
    `the VM was about to restart by itself, and ${advice}`,
  );
  await eventually(async () => {
    const text = textOf(await site.call(winner, "status", {}));
    const isTold = text.includes(`restarted on ${winner}`) && !text.includes("no VM was there");
    operator.expect(isTold, "failover-untold", `${winner} has taken over from ${lost}, and says: ${text}`);
  });
}

/** Checks the disks with which `host` has started the VM, and makes it the owner. Returns their state. */
async function goOnFrom(
  operator: Operator,
  { host, candidates, sinceMs }: { host: string; candidates: readonly State[]; sinceMs: number },
): Promise<State> {
  const { model } = operator;
  const { history, vm } = model;
  const state = history.expect(`the VM on ${host}`, (await filesOn(operator, host)) ?? new Map(), candidates);
  if (!model.isInDoubt && !includes(state, history.present))
    model.rescued.push({
      host: vm.owner,
      state: history.present,
      why: `its last writes before ${host} took over`,
    });
  model.movedTo(host);
  model.listed.adopted(host, state);
  history.continueFrom(state, sinceMs);
  // Writes that the VM has again need no rescue.
  model.rescued = model.rescued.filter((each) => !includes(state, each.state));
  model.isInDoubt = false;
  vm.state = "running";
  await adoptSettings(operator);
  return state;
}

const recover: Action = {
  verb: "sojourn recover",
  weight: (model) => (model.hasOwner ? 0.2 : model.isInDoubt || model.keepers.length > 0 ? 40 : 2),
  draw(model, dice) {
    const { keepers, isInDoubt, up, others } = model;
    const replicas = keepers.filter((host) => model.vm.schedules.has(host));
    const likely = replicas.length > 0 && dice.chance(0.8) ? replicas : keepers;
    const host = dice.pick(likely.length > 0 && dice.chance(0.9) ? likely : isInDoubt ? up : others);
    const option = dice.chance(0.7) ? "" : dice.pick(["--although-older", `--point @${dice.below(3)}`]);
    return command(host, `recover ${model.vm.name} --adopt --reason lost ${option}`);
  },
  isPossible: (model, { host }) => !model.down.has(host) && !model.tampered.has(host),
  async run(operator, given) {
    const { model } = operator;
    const { history, vm } = model;
    const { host } = given;
    if (!given.words.includes("--adopt"))
      return void (await operator.type(given, { codes: [0, EXIT_UNDECIDED] }));
    const { step, times } = await withPoint(operator, given, host);
    const held = new Map<string, State[]>();
    for (const each of model.up)
      if (!model.tampered.has(each)) held.set(each, await statesOn(operator, each));
    const [hasPoint, insists] = [step.words.includes("--point"), step.words.includes("--although-older")];
    const hasReplica = (await operator.replicaOn(host)) !== undefined;
    const mustWork =
      insists && hasReplica && model.down.has(vm.owner) && model.isWell(host) && !vm.hasFailover;
    const sinceMs = Date.now();
    if (!(await operator.succeeds(step, { mustWork }))) return;
    if (model.hasOwner && model.lacksQuorum) {
      Object.assign(vm, { state: "running", hasFailover: false, isDrained: false, stay: vm.stay + 1 });
      return;
    }
    if (model.hasOwner)
      return operator.expect(host === vm.owner, "runs-twice", `${host} has adopted a VM whose host is up`);

    const present = history.present;
    const candidates = hasPoint ? times.flatMap((at) => history.at(at)) : held.get(host)!;
    const state = await goOnFrom(operator, { host, candidates, sinceMs });
    if (hasPoint) model.giveUp(host);
    for (const [other, states] of hasPoint || insists ? [] : held) {
      const isNewer =
        states.length > 0 && states.every((each) => includes(present, each) && !includes(state, each));
      const message = `${host} has adopted the disks after write ${state.number}, and ${other} has write ${states[0]?.number}`;
      operator.expect(!isNewer, "old-result", message);
    }
  },
};

const boot: Action = {
  verb: "boot",
  weight: (model) => (model.away.length === 0 ? 0 : 14),
  draw: (model, dice) => step(dice.pick(model.away), "boot"),
  isPossible: (model, { host }) => model.away.includes(host),
  async run({ model, site }, { host }) {
    await site.powerOn(host);
    model.down.delete(host);
    if (model.vm.hasFailover && model.vm.state === "crashed") model.vm.state = "running";
  },
};

export const FAILOVER_ACTIONS: readonly Action[] = [lose, recover, boot];
