/** One week: creates a VM, carries out steps that a seed draws or a list names, and checks everything after each. */

import { messageOf } from "../../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { Output } from "../../harness/terminal.ts";
import { type Action, isUsuallyPossible } from "./action.ts";
import { suitsPause } from "./actions/maintenance.ts";
import { ACTIONS } from "./actions.ts";
import { checkData, checkListedPoints } from "./data-checks.ts";
import { type Drawing, drawWeek } from "./drawing.ts";
import type { FarCounts } from "./far-typing.ts";
import { eventually, Fault, type FaultKind } from "./fault.ts";
import { isReading } from "./follower.ts";
import { IDLE_GUEST } from "./guest.ts";
import { checkHistories } from "./history-checks.ts";
import { makeChain } from "./layers.ts";
import { checkListedStates } from "./listed-states.ts";
import { HOSTS, Model, NAMES, ROOT_DISK, type Vm } from "./model.ts";
import { Operator } from "./operator.ts";
import { ReadChecks, type ReadCounts } from "./read-checks.ts";
import type { Remedy } from "./remedies.ts";
import { checkReports, type Reports } from "./report-checks.ts";
import { BACKUP_DISK, IMAGES, type Site } from "./site.ts";
import { checkSoundCopies } from "./sound-copies.ts";
import { FOLLOW, lineOf, OWNER, REMEDY, type Step, verbOf, vmIndexOf } from "./steps.ts";
import { canFollow, findWayOut, newestBackup } from "./way-out.ts";

export type Plan = Drawing | { steps: readonly Step[] };

/** A step that was carried out. `typed` is the step with its real host and words, `code` its exit code. */
export type Done = {
  step: Step;
  typed: Step;
  code: number;
  isRemedy: boolean;
  /** For `follow remedies`: the commands that it has typed to change something. */
  followed?: Done[];
};

export type Outcome = {
  done: Done[];
  fault?: Fault;
  transcript: string;
  reads?: ReadCounts;
  far?: FarCounts;
};

/** `status` exits with 1 if something is urgent, and `recover` with 4 if the operator has to decide. */
const READING_CODES: Readonly<Record<string, readonly number[]>> = { status: [0, 1], recover: [0, 4] };

export class Week {
  readonly #operator: Operator;
  readonly #reads: ReadChecks;
  readonly #done: Done[] = [];
  /** The remedies that change something, and that the next step can type. */
  #offers: Remedy[] = [];

  private constructor(operator: Operator) {
    this.#operator = operator;
    this.#reads = new ReadChecks(operator);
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
      id: domain,
      name,
      owner,
      state: "running",
      isPaused: false,
      memoryBytes,
      disks: new Map([[ROOT_DISK, sizeBytes]]),
      schedules: new Map(),
      hasFailover: false,
      isDrained: false,
      stay: 1,
    };
    return new Week(new Operator({ site, model: new Model(vm, chain), known }));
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
    return {
      done: this.#done,
      reads: this.#reads.counts,
      far: operator.far.counts,
      ...(fault && { fault }),
      transcript: `${operator.transcript.join("\n")}\n`,
    };
  }

  /** Removes the VM from all hosts. Returns false if the site is not as new afterwards. */
  async clear(): Promise<boolean> {
    const { site, model, domain } = this.#operator;
    if (model.down.size + model.formerIds.size > 0 || model.isInDoubt) return false;
    if (model.hasScheduledChecks || model.neighbours.size + model.placement.labelled.size > 0) return false;
    if (model.backupSchedule.terms !== undefined) return false;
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

  #drawn(drawing: Drawing): Iterable<Step> {
    const putsAway = ({ words }: Step): boolean => words.includes("--mute");
    return drawWeek(drawing, {
      model: this.#operator.model,
      // Each host has its own reminders. Putting one of them away is enough for a week.
      offers: () =>
        this.#offers.filter((offer) => !putsAway(offer) || !this.#done.some(({ typed }) => putsAway(typed))),
      isPossible: (next) => this.#isPossible(this.#resolved(next)),
    });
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
    this.#offers = [];
    operator.isActing = true;
    const firstLine = operator.transcript.length;
    if (verbOf(typed) === FOLLOW) await this.#follow(done);
    else done.code = (await this.#act(typed))?.code ?? 0;
    operator.isActing = false;
    const hasFailed = operator.outputs.some(({ step, output }) => output.code !== 0 && !isReading(step));
    const output = operator.transcript.slice(firstLine).join("\n");
    // Without a quorum, the guest is suspended or may not boot. The model has no such state.
    if (operator.model.isReleased || operator.model.lacksQuorum) return this.#reads.check(typed, new Map());
    const reports = await checkReports(operator);
    const printed = [...operator.remedies];
    await checkData(operator, reports);
    await checkHistories(operator);
    const commands = [done, ...(done.followed ?? [])].map((each) => each.typed);
    await checkSoundCopies(operator, { typed: commands, printed: output });
    await this.#checkStates(typed, reports);
    await checkListedPoints(operator, { hasFailed });
    this.#reads.check(typed, reports);
    operator.remedies = printed;
    await this.#readRemedies();
  }

  async #checkStates(typed: Step, reports: Reports): Promise<void> {
    const { listed, tampered, isInDoubt, hasOwner, vm } = this.#operator.model;
    // Damage and another program's writes are no deletions of Sojourn's. Their remedies may move the VM to any host.
    for (const host of verbOf(typed) === "rot" ? HOSTS : tampered) listed.giveUp(host);
    if (isInDoubt) return;
    await checkListedStates(this.#operator, (hasOwner && reports.get(vm.owner)!.detail.protection) || []);
    for (const host of tampered) listed.giveUp(host);
  }

  /** Runs the step's action. Returns what the step has printed, if it is a command. */
  async #act(typed: Step): Promise<Output | undefined> {
    const operator = this.#operator;
    operator.outputs = [];
    await actionOf(typed)!.run(operator, typed);
    return operator.outputs.findLast(({ step }) => verbOf(step) === verbOf(typed))?.output;
  }

  /** The step's exit code is 1 if no copy of the VM is within reach. */
  async #follow(done: Done): Promise<void> {
    const operator = this.#operator;
    const followed: Done[] = [];
    done.followed = followed;
    const act = async (typed: Step): Promise<Output> => {
      const output = actionOf(typed) && (await this.#act(typed));
      if (output === undefined) throw new Fault("broken", `no action follows the remedy "${lineOf(typed)}"`);
      return output;
    };
    const follow = async ({ host, words }: Step): Promise<Output> => {
      const typed = { host, words: words.map((word) => word.replace(`${operator.site.folder}/`, "")) };
      const entry: Done = { step: typed, typed, code: 0, isRemedy: true };
      followed.push(entry);
      const output = await act(typed);
      entry.code = output.code;
      return output;
    };
    if (!(await findWayOut(operator, { first: done.typed.host, follow, act }))) done.code = 1;
    operator.remedies = [];
  }

  /** Types the remedies that only read, also those that they print in turn, and keeps the others on offer. */
  async #readRemedies(): Promise<void> {
    const operator = this.#operator;
    const seen = new Set<string>();
    for (const printed of operator.remedies) {
      const remedy = this.#completed(printed);
      if (remedy === undefined || operator.model.down.has(remedy.host) || seen.has(lineOf(remedy))) continue;
      seen.add(lineOf(remedy));
      if (isReading(remedy)) await operator.type(remedy, { codes: READING_CODES[remedy.words[1]!] ?? [0] });
      else if (this.#isPossible(remedy)) this.#offers.push(remedy);
    }
  }

  /** Fills in a remedy's placeholders. Returns undefined if one is left. */
  #completed(remedy: Remedy): Remedy | undefined {
    const { model, site } = this.#operator;
    const newFolder = model.full.has(BACKUP_DISK) ? undefined : `${BACKUP_DISK}/rescue${this.#done.length}`;
    const values: Record<string, string | undefined> = {
      HOST: model.others.find((host) => model.isWell(host)),
      FOLDER: remedy.words[1] === "restore" ? newestBackup(model) : newFolder,
      TEXT: "lost",
    };
    const words = remedy.words.map((word) => values[word] ?? word.replace(`${site.folder}/`, ""));
    const isOpen = (word: string): boolean =>
      /^[A-Z]{2,}$/.test(word) || word === "--help" || model.down.has(word);
    return words.some(isOpen) ? undefined : { ...remedy, words };
  }

  /** Puts in the VM's present host and name. */
  #resolved(given: Step): Step {
    const { host, words } = given;
    const { vm } = this.#operator.model;
    const isName = (word: string, index: number): boolean =>
      index === vmIndexOf(given) && NAMES.includes(word);
    return {
      host: host === OWNER ? vm.owner : host,
      words: words.map((word, index) => (isName(word, index) ? vm.name : word)),
    };
  }

  #isPossible(typed: Step): boolean {
    const action = actionOf(typed);
    const { model } = this.#operator;
    if (model.vm.isPaused && !suitsPause(typed)) return false;
    if (verbOf(typed) === FOLLOW) return !model.isReleased && canFollow(model);
    if (model.lacksQuorum && !["boot", "sojourn revoke", "sojourn recover"].includes(verbOf(typed)))
      return false;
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
  const isKnown = [REMEDY, FOLLOW].includes(verbOf(given)) || actionOf(given) !== undefined;
  if (!isKnown || ![OWNER, ...HOSTS].includes(given.host))
    throw new Error(`"${lineOf(given)}" names no known host and action`);
}
