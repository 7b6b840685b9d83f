/**
 * The step `sojourn maintain HOST… with EVENT`, for both kinds of week. It plays the hosts' part of the run, and follows
 * the VM. The guest writes during each hook.
 */

import type { MaintenancePlan, MaintenanceRun } from "../../../node/contract/api.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import type { Output } from "../../harness/terminal.ts";
import { pause } from "../../harness/waiting.ts";
import type { Dice } from "./dice.ts";
import { eventually, Fault } from "./fault.ts";
import { Hooks } from "./hooks.ts";
import { HOSTS } from "./model.ts";
import { checkMorning, type Found } from "./morning.ts";
import type { Placement } from "./placement.ts";
import { remediesIn } from "./remedies.ts";
import { command, optionOf, type Step } from "./steps.ts";

export type Stage = {
  operator: {
    site: {
      host(name: string): ClusterHost;
      path(name: string): string;
      hostsWithGuest(): string[];
      killGuest(host: string): Promise<void>;
      restartDaemon(host: string): Promise<void>;
    };
    model: { placement: Placement; movedTo(host: string): void };
    guest: { write(): Promise<void> };
    type(step: Step, typing?: { mustWork: boolean }): Promise<Output>;
    note(text: string): void;
  };
  /** The VM's id. */
  domain: string;
  owner: string;
  /** Whether the model knows a reason for this objection of the plan. */
  excuses(objection: string): boolean;
  /** Undefined if a host cannot get a new boot id. Only its daemon restarts then. */
  reboot: ((host: string) => Promise<void>) | undefined;
};

/**
 * `update`: each daemon restarts within its hook. `crash`: the guest dies on the host that stands in. `failure` and
 * `end`: the first hook fails, and the operator types the printed remedy that resumes the run, or that ends it.
 */
const EVENTS = ["reboot", "reboot", "update", "crash", "failure", "end"];
const WITH = "with";
/** Any QEMU on this machine counts as a guest of each host that shares its network namespace. */
const CONSENT = "--accept-outage --yes --detach";
/** Another week's QEMU may start between the plan that a command shows and its run. That needs a new consent. */
const NEW_GUEST = /new risk: .* outside Sojourn/;
const CONSENTS_MAX = 5;
const POLL_MS = 250;
/** Longer than the two minutes after which a refusal stops a run. */
const STEP_WITHIN_MS = 180_000;
/** A failed recovery point is tried again after up to 15 s. */
const SETTLED_WITHIN_MS = 60_000;

export function drawNight(owner: string, dice: Dice): Step {
  const other = dice.pick(HOSTS.filter((host) => host !== owner));
  const hosts = dice.pick([owner, owner, owner, other, `${owner} ${other}`, ""]);
  return command(dice.pick(HOSTS), `maintain ${hosts} ${WITH} ${dice.pick(EVENTS)}`);
}

export class Night {
  readonly #stage: Stage;
  readonly #step: Step;
  #event: string | undefined;
  #isOn = false;
  #owner: string;
  /** The VM's home, if that was drained before the run. Its turn fetches the VM. */
  #drainedHome: string | undefined;
  /** The hosts whose hooks have begun, in this order. */
  readonly #serviced: string[] = [];
  /** Whether the last of them has yet to fetch the VM. */
  #isAway = false;

  constructor(stage: Stage, step: Step) {
    this.#stage = stage;
    this.#step = step;
    this.#event = optionOf(step, WITH);
    this.#owner = stage.owner;
  }

  /** Returns the hosts that were serviced, and the last command's output. */
  async run(): Promise<{ serviced: readonly string[]; output: Output }> {
    const { site } = this.#stage.operator;
    const hosts = HOSTS.map((name) => site.host(name));
    const { host } = this.#step;
    for (const other of HOSTS)
      if (other !== host) await this.#type(command(other, `allow ${host} --maintain`));
    const hooks = new Hooks(site.path("hooks"), hosts);
    const output = await this.#planAndRun(hooks).finally(() => hooks.remove());
    for (const other of hosts) if (other.name !== host) await other.call("disallow", { host });
    return { serviced: this.#serviced, output };
  }

  async #planAndRun(hooks: Hooks): Promise<Output> {
    const { operator, domain } = this.#stage;
    const { host, words } = this.#step;
    const maintain = `maintain ${words.filter((word) => HOSTS.includes(word)).join(" ")}`;
    const owner = operator.site.host(this.#owner);
    const { home, state } = await owner.call("show", { domain });
    const drained = (await owner.call("members", {})).flatMap((row) => (row.maintenance ? row.hostName : []));
    this.#isOn = state === "running" || state === "suspended";
    this.#drainedHome = drained.find((name) => name === home?.hostName);
    const { plan, output: planned } = await eventually(
      () => this.#plan(maintain, drained),
      SETTLED_WITHIN_MS,
    );
    if (plan === undefined) return planned;
    const evening = await this.#look();
    if (plan.risks.includes(`points ${domain}`)) evening.kept = new Map();

    await this.#consent(host, maintain);
    const output = await this.#seeThrough(hooks);
    this.#fetch();
    const turns = plan.turns.map(({ hostName }) => hostName);
    const due = { end: [turns[0]], failure: [turns[0], ...turns] }[optionOf(this.#step, WITH) ?? ""] ?? turns;
    if (this.#serviced.join() !== due.join())
      throw new Fault("not-done", `the hooks have run on [${this.#serviced}], and not on [${due}]`);
    // Exit 0 has to be true at once. Only the recovery points may take their time.
    const wanted = { ...evening, hostName: this.#owner };
    const { hostName, state: reached } = await this.#look();
    checkMorning(wanted, { ...wanted, hostName, state: reached });
    await eventually(async () => checkMorning(wanted, await this.#look()), SETTLED_WITHIN_MS);
    return output;
  }

  /** Has no `plan` if that names an obstacle. Throws if there is no reason for one. */
  async #plan(
    maintain: string,
    drained: readonly string[],
  ): Promise<{ plan?: MaintenancePlan; output: Output }> {
    const { operator, excuses } = this.#stage;
    const { placement } = operator.model;
    const output = await operator.type(
      command(this.#step.host, `${maintain} --accept-outage --dry-run --json`),
    );
    if (!output.stdout.includes('"turns"')) throw new Fault("refused", `there is no plan: ${output.text}`);
    const plan = JSON.parse(output.stdout) as MaintenancePlan;
    const obstacles = [plan, ...plan.turns]
      .flatMap(({ objections }) => objections)
      .filter(({ verdict }) => verdict === "refuse" || verdict === "wait");
    if (obstacles.length === 0) return { plan, output };
    const canLeave = HOSTS.some(
      (host) => host !== this.#owner && !drained.includes(host) && placement.allows(host),
    );
    const isBarred = this.#drainedHome !== undefined && !placement.allows(this.#drainedHome);
    if (
      obstacles.some(
        ({ says }) =>
          excuses(says) ||
          (isBarred && says.includes("could not return")) ||
          (!canLeave && says.includes("cannot move")),
      )
    )
      return { output };
    throw new Fault("refused", `all is well, and the plan says: ${obstacles[0]!.says}`);
  }

  /** Serves the run until it is over. If it stops for a reason, types a printed remedy. */
  async #seeThrough(hooks: Hooks): Promise<Output> {
    const { operator, domain } = this.#stage;
    const { host } = this.#step;
    for (;;) {
      const { state, says } = await this.#serve(hooks);
      if (state === "ended") return this.#type(command(host, "maintain --status"));
      const output = await operator.type(command(host, "maintain --follow"), { mustWork: state === "done" });
      if (output.code === 0) return output;
      const hasHookFailed = this.#serviced.length === 1 && says.includes("exit code 7");
      if (!hasHookFailed && !says.includes("outside Sojourn"))
        throw new Fault("refused", `the plan had no obstacle, and the run says: ${output.text}`);
      const ends = hasHookFailed && this.#event === "end";
      const args = ends ? "end maintain" : "maintain --resume";
      const remedy = remediesIn(output.text, { host, name: domain }).find(
        ({ words }) => words.join(" ") === `sojourn ${args}`,
      );
      if (remedy === undefined) throw new Fault("dead-end", `no remedy leads on: ${output.text}`);
      await (ends ? this.#type(command(remedy.host, args)) : this.#consent(remedy.host, args));
    }
  }

  /** Answers the hooks until the run is over or has stopped. */
  async #serve(hooks: Hooks): Promise<MaintenanceRun> {
    const { operator, reboot } = this.#stage;
    let last = { says: "", atMs: 0 };
    for (; ; await pause(POLL_MS)) {
      const [serviced, rebooting] = [hooks.begun("maintain"), hooks.begun("reboot")];
      if (serviced !== undefined) hooks.end(await this.#service(serviced));
      if (rebooting !== undefined) await reboot!(rebooting);
      const run = (await operator.site.host(this.#step.host).call("maintenance-runs", {}))[0]!;
      if (run.state !== "running" && run.state !== "ending") return run;
      if (run.says !== last.says) {
        operator.note(run.says);
        last = { says: run.says, atMs: performance.now() };
      }
      if (performance.now() - last.atMs > STEP_WITHIN_MS) throw new Fault("hangs", run.says);
    }
  }

  /** Does what happens during this host's hook, and returns how the hook ends. */
  async #service(host: string): Promise<"success" | "failure" | "reboot"> {
    const { operator, reboot, domain } = this.#stage;
    const { site, guest } = operator;
    if (host !== this.#serviced.at(-1)) this.#fetch();
    this.#serviced.push(host);
    const hasLeft = this.#isOn && host === this.#owner;
    this.#isAway ||= hasLeft || host === this.#drainedHome;
    if (hasLeft) this.#moveTo(await eventually(async () => this.#standInOf(host)));
    await guest.write();
    const event = this.#event;
    if (event === "crash" && hasLeft) {
      this.#event = undefined;
      await site.killGuest(this.#owner);
      await eventually(async () => {
        const { state } = await site.host(this.#owner).call("show", { domain });
        if (state !== "crashed") throw new Fault("false-place", `the guest was killed, and is ${state}`);
      });
    }
    if (event === "reboot" && reboot !== undefined) return "reboot";
    if (event === "reboot" || event === "update") await site.restartDaemon(host);
    return (event === "failure" || event === "end") && this.#serviced.length === 1 ? "failure" : "success";
  }

  #standInOf(host: string): string {
    const { site, model } = this.#stage.operator;
    const found = site.hostsWithGuest();
    if (found.length === 1 && found[0] !== host && model.placement.allows(found[0]!)) return found[0]!;
    throw new Fault("not-done", `the hook of ${host} runs, and the guest is on [${found}]`);
  }

  /** Notes that the last turn is over. */
  #fetch(): void {
    if (this.#isAway) this.#moveTo(this.#serviced.at(-1)!);
    this.#isAway = false;
  }

  #moveTo(host: string): void {
    this.#stage.operator.model.movedTo(host);
    this.#owner = host;
  }

  async #look(): Promise<Found> {
    const { operator, domain } = this.#stage;
    const { site } = operator;
    const {
      hostName,
      state,
      protection = [],
      restart,
    } = await site.host(this.#owner).call("show", { domain });
    const kept = new Map<string, string[]>();
    // Without a schedule, nothing says how many points a host has to keep.
    for (const host of protection.length > 0 ? HOSTS : []) {
      const rows = await eventually(() => site.host(host).call("points", { domain }));
      kept.set(host, rows.find((row) => row.hostName === host)?.kept?.map(({ at }) => at) ?? []);
    }
    return { hostName, state, protection, hasFailover: restart !== undefined, kept };
  }

  /** Begins or resumes the run. */
  async #consent(host: string, args: string): Promise<void> {
    for (let left = CONSENTS_MAX; ; left--) {
      const { code, text } = await this.#stage.operator.type(command(host, `${args} ${CONSENT}`));
      if (code === 0) return;
      if (left === 1 || !NEW_GUEST.test(text))
        throw new Fault("refused", `"sojourn ${args}" on ${host} exits with ${code}: ${text.trim()}`);
    }
  }

  #type(step: Step): Promise<Output> {
    return this.#stage.operator.type(step, { mustWork: true });
  }
}
