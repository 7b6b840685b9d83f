/** What the actions and the checks work with, and the form of an action. */

import type { DomainDetail, Protection } from "../../../../node/contract/api.ts";
import type { Output } from "../../../harness/terminal.ts";
import type { Dice } from "../dice.ts";
import { Fault, type FaultKind } from "../fault.ts";
import { lineOf, type Step } from "../steps.ts";
import { Guest } from "./guest.ts";
import { Model, NAME } from "./model.ts";
import type { Site } from "./site.ts";

export type Action = {
  /** The first words of its steps, such as "virsh blockcopy". */
  verb: string;
  /** How likely it is drawn now, compared with the others; 0 for never. */
  weight(model: Model): number;
  draw(model: Model, dice: Dice): Step;
  isPossible(model: Model, step: Step): boolean;
  /** The work of Sojourn in whose middle it is also drawn: see moments.ts. */
  moments?: readonly string[];
  /** Carries the step out, checks its own result, and updates the model. Returns the output of its command. */
  run(operator: Operator, step: Step): Promise<Output | undefined>;
};

export class Operator {
  readonly site: Site;
  readonly model: Model = new Model();
  readonly guest: Guest;
  /** Every command with its output. */
  readonly transcript: string[] = [];
  readonly #known: ReadonlySet<FaultKind>;

  /** Faults of the `known` kinds do not end the week. */
  constructor(site: Site, known: ReadonlySet<FaultKind>) {
    this.site = site;
    this.guest = new Guest(site, this.model);
    this.#known = known;
  }

  /** `mustWork`: nothing excuses a failure of the command. */
  async type(step: Step, { mustWork = false } = {}): Promise<Output> {
    const output = await this.site.type(step.host, step.words);
    const { code, text } = output;
    this.note(`${lineOf(step)}\n${text.trimEnd()}\n[exit code ${code}]`);
    const failure = `"${lineOf(step)}" exits with ${code}: ${text.trim()}`;
    this.expect(code >= 0 && !text.includes("(INTERNAL)"), "broken", failure);
    this.expect(code === 0 || !mustWork, "refused", failure);
    if (code === 0) this.model.listed.typed(step);
    else this.model.listed.failed(step);
    return output;
  }

  /** Types `virsh COMMAND web …` on the VM's host. */
  virsh(command: string, args: readonly string[] = [], { mustWork = false } = {}): Promise<Output> {
    return this.type({ host: this.model.owner, words: ["virsh", command, NAME, ...args] }, { mustWork });
  }

  expect(isTrue: boolean, kind: FaultKind, message: string): void {
    if (!isTrue && !this.#known.has(kind)) throw new Fault(kind, message);
  }

  note(text: string): void {
    this.transcript.push(`${new Date().toISOString().slice(11, 23)} ${text}`);
  }

  show(host: string): Promise<DomainDetail> {
    return this.site.call(host, "show", { domain: NAME });
  }

  /** Returns the newest recovery point that this host says it has. */
  async pointOn(host: string): Promise<Protection["point"]> {
    return (await this.#replicaOn(host))?.point;
  }

  /** Returns all recovery points that this host keeps, also those that it has set aside. */
  async keptOn(host: string): Promise<NonNullable<Protection["kept"]>> {
    return (await this.#replicaOn(host))?.kept ?? [];
  }

  async #replicaOn(host: string): Promise<Protection | undefined> {
    const rows = await this.site.call(host, "points", { domain: NAME }).catch((error: { code?: string }) => {
      if (error.code === "DOMAIN_ELSEWHERE" || error.code === "DOMAIN_OUTDATED") return [];
      throw error;
    });
    return rows.find(({ hostName }) => hostName === host);
  }
}

/** The moments at which Sojourn saves the disks. A point comes unannounced, so it is drawn most often. */
export const SAVING: readonly string[] = ["point", "point", "backup", "export"];
export const ANY_MOMENT: readonly string[] = [...SAVING, "migration"];
