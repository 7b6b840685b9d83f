/** One week: creates a VM, carries out steps that a seed draws or a list names, and checks everything after each. */

import { messageOf } from "../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { type Action, isUsuallyPossible } from "./action.ts";
import { ACTIONS } from "./actions.ts";
import { checkData } from "./data-checks.ts";
import { Dice } from "./dice.ts";
import { eventually, Fault, type FaultKind } from "./fault.ts";
import { IDLE_GUEST } from "./guest.ts";
import { makeChain } from "./layers.ts";
import { HOSTS, Model, NAMES, ROOT_DISK, type Vm } from "./model.ts";
import { Operator } from "./operator.ts";
import type { Remedy } from "./remedies.ts";
import { checkReports } from "./report-checks.ts";
import { BACKUP_DISK, IMAGES, type Site } from "./site.ts";
import { command, lineOf, OWNER, type Step, step, verbOf } from "./steps.ts";

/** `without` names commands that are not drawn. */
type Drawing = { seed: number; length: number; without: readonly string[] };
export type Plan = Drawing | { steps: readonly Step[] };

/** A step that was carried out. `typed` is the step with its real host and words, `code` its exit code. */
export type Done = { step: Step; typed: Step; code: number; isRemedy: boolean };

export type Outcome = { done: Done[]; fault?: Fault; transcript: string };

const REMEDY = "remedy";
/** Remedies with these commands change nothing unless they have options, so they are typed after every step. */
const READING = new Set([
  "members",
  "hosts",
  "list",
  "show",
  "points",
  "replicas",
  "history",
  "status",
  "recover",
]);
/** `status` exits with 1 if something is urgent, and `recover` with 4 if the operator has to decide. */
const READING_CODES: Readonly<Record<string, readonly number[]>> = { status: [0, 1], recover: [0, 4] };
const DRAWS_MAX = 50;

export class Week {
  readonly #operator: Operator;
  readonly #done: Done[] = [];
  /** The remedies that change something, and that the next step can type. */
  #offers: Remedy[] = [];

  private constructor(operator: Operator) {
    this.#operator = operator;
  }

  /** Creates the VM on the first host. */
  static async begin(site: Site, known: ReadonlySet<FaultKind>): Promise<Week> {
    const [name, owner] = [NAMES[0]!, HOSTS[0]!];
    const chain = site.hasLayers ? await makeChain(site.path(owner, IMAGES)) : undefined;
    const [memoryBytes, sizeBytes] = chain
      ? [32 << 20, chain.stamps.length * BLOCK_SIZE_BYTES]
      : [4 << 20, 1 << 20];
    const machine = chain
      ? { hypervisor: "qemu", config: "{}", vbds: [{ name: ROOT_DISK, path: chain.overlay }] }
      : { hypervisor: "wasm", config: IDLE_GUEST, vbds: [{ name: ROOT_DISK, sizeBytes }] };
    const { domain } = await site.call(owner, "create", { name, memoryBytes, ...machine });
    const vm: Vm = {
      name,
      owner,
      state: "running",
      memoryBytes,
      disks: new Map([[ROOT_DISK, sizeBytes]]),
      schedules: new Map(),
      hasFailover: false,
      isDrained: false,
      stay: 1,
    };
    return new Week(new Operator({ site, model: new Model(vm, chain), domain, known }));
  }

  async run(plan: Plan): Promise<Outcome> {
    const operator = this.#operator;
    let fault: Fault | undefined;
    try {
      await checkReports(operator);
      for (const next of "steps" in plan ? plan.steps : this.#drawn(plan)) await this.#take(next);
    } catch (error) {
      fault = error instanceof Fault ? error : new Fault("broken", messageOf(error));
      operator.note(`FAULT ${fault.kind}: ${fault.message}`);
    }
    return { done: this.#done, ...(fault && { fault }), transcript: `${operator.transcript.join("\n")}\n` };
  }

  /** Removes the VM from all hosts. Returns false if the site is not as new afterwards. */
  async clear(): Promise<boolean> {
    const { site, model, domain } = this.#operator;
    if (model.down !== undefined || model.isInDoubt) return false;
    site.clear();
    for (const host of [model.vm.owner, ...model.others]) {
      // Both fail on a host that has nothing of the VM. The check below decides.
      await site.type(host, ["destroy", domain, "--purge", "--only-copy"]);
      await site.type(host, ["purge", domain]);
    }
    site.removeImages();
    const isEmpty = async (): Promise<boolean> => {
      for (const host of HOSTS) {
        const { wants, counts } = await site.call(host, "status", {});
        if (wants.length + counts.domains + (await site.call(host, "left-over", {})).length > 0)
          throw new Fault("not-done", `${host} still has something of the VM`);
      }
      return true;
    };
    return eventually(isEmpty, 3000).catch(() => false);
  }

  /** Draws each step when the last one is done. In the end, a lost host comes back, and a VM on layers is released. */
  *#drawn({ seed, length, without }: Drawing): Generator<Step> {
    const { model } = this.#operator;
    const dice = new Dice(String(seed));
    // Each seed has its own favourites, so that some weeks repeat a few actions often.
    const tastes = new Map(ACTIONS.map((action) => [action, dice.pick([0.2, 1, 1, 3])]));
    const weightOf = (action: Action): number =>
      without.some((name) => action.verb === `sojourn ${name}`)
        ? 0
        : tastes.get(action)! * action.weight(model);
    for (let index = 0; index < length; index++) {
      // Each step has its own dice, so that one more remedy on offer does not change all later steps.
      const own = new Dice(`${seed} ${index}`);
      const followsRemedy = own.chance(model.isRunning ? 0.15 : 0.3);
      // Each host has its own reminders. Putting one of them away is enough for a week.
      const offers = this.#offers.filter(
        ({ words }) =>
          !words.includes("--put-away") ||
          !this.#done.some(({ typed }) => typed.words.includes("--put-away")),
      );
      const offer = followsRemedy && offers.length > 0 ? own.pick(offers) : undefined;
      if (offer !== undefined) yield step(offer.host, `${REMEDY} ${offer.words[1]}`);
      for (let left = offer === undefined ? DRAWS_MAX : 0; left > 0; left--) {
        const next = own.weighted(ACTIONS, weightOf).draw(model, own);
        if (!this.#isPossible(this.#resolved(next))) continue;
        yield next;
        break;
      }
    }
    if (model.down !== undefined) yield step(model.down, "boot");
    if (model.bases === undefined) return;
    if (model.full.has(model.vm.owner)) yield step(OWNER, "free disk");
    if (model.isRunning) yield command(OWNER, `stop ${model.vm.name}`);
    yield command(OWNER, `release ${model.vm.name}`);
  }

  /** Skips a step that is not possible now, as in a list from which shrinking has removed others. */
  async #take(given: Step): Promise<void> {
    const operator = this.#operator;
    const isRemedy = given.words[0] === REMEDY;
    const isMeant = ({ host, words }: Remedy): boolean => host === given.host && words[1] === given.words[1];
    const typed = isRemedy ? this.#offers.find(isMeant) : this.#resolved(given);
    if (typed === undefined || !this.#isPossible(typed)) return;
    const done: Done = { step: given, typed, code: 0, isRemedy };
    this.#done.push(done);
    await operator.guest.write();
    operator.note(`--- ${lineOf(typed)} (after write ${operator.model.history.present.number})`);
    operator.remedies = [];
    operator.lastCode = 0;
    await actionOf(typed)!.run(operator, typed);
    done.code = operator.lastCode;
    if (operator.model.isReleased) return;
    const reports = await checkReports(operator);
    const printed = [...operator.remedies];
    await checkData(operator, reports);
    operator.remedies = printed;
    await this.#followRemedies();
  }

  /** Types the remedies that only read, also those that they print in turn, and keeps the others on offer. */
  async #followRemedies(): Promise<void> {
    const operator = this.#operator;
    const seen = new Set<string>();
    this.#offers = [];
    for (const printed of operator.remedies) {
      const remedy = this.#completed(printed);
      if (remedy === undefined || remedy.host === operator.model.down || seen.has(lineOf(remedy))) continue;
      seen.add(lineOf(remedy));
      const verb = remedy.words[1]!;
      const isReading = READING.has(verb) && !remedy.words.some((word) => word.startsWith("--"));

      if (!isReading && this.#isPossible(remedy)) this.#offers.push(remedy);
      if (isReading) await operator.type(remedy, { codes: READING_CODES[verb] ?? [0] });
    }
  }

  /** Fills in a remedy's placeholders. Returns undefined if one is left. */
  #completed(remedy: Remedy): Remedy | undefined {
    const { model, site } = this.#operator;
    const values: Record<string, string | undefined> = {
      HOST: model.others.find((host) => model.isWell(host)),
      FOLDER: model.full.has(BACKUP_DISK) ? undefined : `${BACKUP_DISK}/rescue${this.#done.length}`,
      TEXT: "lost",
    };
    const words = remedy.words.map((word) => values[word] ?? word.replace(`${site.folder}/`, ""));
    const isOpen = (word: string): boolean =>
      /^[A-Z]{2,}$/.test(word) || word === "--help" || word === model.down;
    return words.some(isOpen) ? undefined : { ...remedy, words };
  }

  /** Puts in the VM's present host and name. */
  #resolved({ host, words }: Step): Step {
    const { vm } = this.#operator.model;
    const isName = (word: string, index: number): boolean => index === 2 && NAMES.includes(word);
    return {
      host: host === OWNER ? vm.owner : host,
      words: words.map((word, index) => (isName(word, index) ? vm.name : word)),
    };
  }

  #isPossible(typed: Step): boolean {
    const action = actionOf(typed);
    const { model } = this.#operator;
    return (
      action !== undefined && !model.isReleased && (action.isPossible ?? isUsuallyPossible)(model, typed)
    );
  }
}

function actionOf(typed: Step): Action | undefined {
  return ACTIONS.find(({ verb }) => verb === verbOf(typed));
}

/** Throws for a step of a list that no week could carry out. */
export function checkStep(given: Step): void {
  const isKnown = given.words[0] === REMEDY || actionOf(given) !== undefined;
  if (!isKnown || ![OWNER, ...HOSTS].includes(given.host))
    throw new Error(`"${lineOf(given)}" names no known host and action`);
}
