/** What an action and a check work with: the site, the model, the guest, and a terminal that remembers remedies. */

import type { DomainDetail, Protection } from "../../../node/contract/api.ts";
import type { Output } from "../../harness/terminal.ts";
import { Dice } from "./dice.ts";
import { FarTyping } from "./far-typing.ts";
import { Fault, type FaultKind } from "./fault.ts";
import { Guest } from "./guest.ts";
import type { Model } from "./model.ts";
import { type Remedy, remediesIn } from "./remedies.ts";
import type { Site } from "./site.ts";
import { lineOf, type Step } from "./steps.ts";

export type OperatorParts = {
  site: Site;
  model: Model;
  /** Faults of these kinds do not end the week. */
  known: ReadonlySet<FaultKind>;
};

export type Typing = {
  /** Nothing excuses a failure of the command. */
  mustWork?: boolean;
  /** Asked after a failure: whether something has happened meanwhile that excuses it. */
  isExcused?: () => Promise<boolean>;
  /** The exit codes with which it has worked; 0 by default. */
  codes?: readonly number[];
  env?: Record<string, string>;
};

export class Operator {
  readonly site: Site;
  readonly model: Model;
  readonly guest: Guest;
  /** Every command with its output. */
  readonly transcript: string[] = [];
  readonly commands: (Step & { hasFailed: boolean })[] = [];
  /** The remedies that were printed during the last step and its checks. */
  remedies: Remedy[] = [];
  /** What the commands of the last step have printed. */
  outputs: { step: Step; output: Output }[] = [];
  readonly far: FarTyping;
  /** A step is being carried out. The commands of the checks after it are all typed on their own hosts. */
  isActing = false;
  readonly #known: ReadonlySet<FaultKind>;

  constructor({ site, model, known }: OperatorParts) {
    this.site = site;
    this.model = model;
    this.#known = known;
    this.far = new FarTyping(site, model);
    this.guest = new Guest({ site, model, dice: new Dice("guest") });
  }

  /** The VM's id. */
  get domain(): string {
    return this.model.vm.id;
  }

  /** Types a `sojourn` command. A remedy has to work, unless it needs space on a disk that is full. */
  async type(
    step: Step | Remedy,
    { mustWork = false, isExcused, codes = [0], env }: Typing = {},
  ): Promise<Output> {
    const far = this.isActing && env === undefined ? await this.far.choose(step) : undefined;
    if (far !== undefined) this.note(`typed on ${far.host}: sojourn ${far.args.join(" ")}`);
    const output = await (far ? this.far.type(far) : this.site.type(step.host, step.words.slice(1), env));
    const { code, text } = output;
    this.note(`${lineOf(step)}\n${text.trimEnd()}\n[exit code ${code}]`);
    this.outputs.push({ step, output });
    this.commands.push({ ...step, hasFailed: code !== 0 });
    if (code === 0 && [this.model.vm.name, this.domain].includes(step.words[2]!))
      this.model.listed.typed(step);
    if (code !== 0) this.model.listed.failed(step);
    this.read(step.host, text, code === 0 ? undefined : step.words);
    if (/\(INTERNAL\)/.test(text) || code < 0) this.expect(false, "broken", `${lineOf(step)}: ${text}`);
    const meetsCopy = this.model.meetsLargerCopy(text) || this.model.meetsUnprovedCopy(text);
    // Damage that changes a file's size, or a sampled block of a disk that lacks sums, looks like another program's write.
    const meetsDamage =
      (this.model.mayMeetDamage && /damaged|truncated|another program/i.test(text)) ||
      (this.model.spoilt !== undefined && /damaged|in doubt|no host has kept a copy/i.test(text));
    if (codes.includes(code) || meetsCopy || meetsDamage || (await isExcused?.())) return output;
    const failure = `"${lineOf(step)}" exits with ${code}: ${text.trim()}`;
    const isDiskFull = this.model.full.size > 0 && /space|room|is full/.test(text);
    // The week types such a remedy on the host that has printed it, which may have no copy.
    const isOnWrongHost =
      "source" in step && step.source.includes("on a host with a replica") && text.includes("NO_COPY_HERE");
    // Such a remedy promises only the next one.
    const isRetry =
      "source" in step && step.source.includes("tries again, and says how") && text.includes("remedy: ");
    if ("source" in step && !isDiskFull && !isOnWrongHost && !isRetry)
      this.expect(false, "remedy-fails", `after "${step.source.trim()}", ${failure}`);
    this.expect(!mustWork, "refused", failure);
    return output;
  }

  /** Like `type`, but returns only whether the command has exited with 0. */
  async succeeds(step: Step, typing: Typing = {}): Promise<boolean> {
    return (await this.type(step, typing)).code === 0;
  }

  /** Remembers the remedies in a message of this host. */
  read(host: string, text: string, typed?: readonly string[]): void {
    const { name, owner } = this.model.vm;
    const remedies = remediesIn(text, { host, owner, name, ...(typed && { typed }) });
    // "Run this on beta" does not promise that the recovery point or the folder that the seed has drawn is right.
    const isGuess = ({ words }: Remedy): boolean =>
      words === typed && (words[1] !== "recover" || words.includes("--point"));
    this.remedies.push(...remedies.filter((remedy) => !isGuess(remedy)));
  }

  /** Throws a fault unless `isTrue`, or faults of this kind are known. */
  expect(isTrue: boolean, kind: FaultKind, message: string): void {
    if (!isTrue && !this.#known.has(kind)) throw new Fault(kind, message);
  }

  note(text: string): void {
    this.transcript.push(`${new Date().toISOString().slice(11, 23)} ${text}`);
  }

  async show(host: string): Promise<DomainDetail> {
    const detail = await this.site.call(host, "show", { domain: this.domain });
    return { ...detail, protection: this.#ofPresentHosts(detail.protection ?? []) };
  }

  /** If no host has a recovery point, only the VM's own host answers with a list. */
  async points(host: string): Promise<readonly Protection[]> {
    const rows = await this.site
      .call(host, "points", { domain: this.domain })
      .catch((error: { code?: string }) => {
        if (error.code === "DOMAIN_ELSEWHERE" || error.code === "DOMAIN_OUTDATED") return [];
        throw error;
      });
    return this.#ofPresentHosts(rows);
  }

  /** The model knows hosts by their names, so leave out those whose name a new machine has. */
  #ofPresentHosts(rows: readonly Protection[]): Protection[] {
    return rows.filter(({ host }) => !this.model.formerIds.has(host));
  }

  /** Returns all recovery points that this host keeps, also those that it has set aside. */
  async keptOn(host: string): Promise<NonNullable<Protection["kept"]>> {
    return (await this.points(host)).find(({ hostName }) => hostName === host)?.kept ?? [];
  }

  /** Returns what this host says of its own replica; undefined if it has no recovery point. */
  async replicaOn(host: string): Promise<Protection | undefined> {
    const rows = await this.points(host);
    return rows.find(({ hostName, point }) => hostName === host && point !== undefined);
  }
}
