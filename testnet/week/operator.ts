/** What an action and a check work with: the site, the model, the guest, and a terminal that remembers remedies. */

import type { DomainDetail, Protection } from "../../node/contract/api.ts";
import { Dice } from "./dice.ts";
import { Fault, type FaultKind } from "./fault.ts";
import { Guest } from "./guest.ts";
import type { Model } from "./model.ts";
import { type Remedy, remediesIn } from "./remedies.ts";
import type { Site } from "./site.ts";
import { lineOf, type Step } from "./steps.ts";
import type { Output } from "./terminal.ts";

export type OperatorParts = {
  site: Site;
  model: Model;
  /** The VM's id. */
  domain: string;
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
  readonly domain: string;
  readonly guest: Guest;
  /** Every command with its output. */
  readonly transcript: string[] = [];
  /** The remedies that were printed during the last step and its checks. */
  remedies: Remedy[] = [];
  /** The exit code of the last command. */
  lastCode = 0;
  readonly #known: ReadonlySet<FaultKind>;

  constructor({ site, model, domain, known }: OperatorParts) {
    this.site = site;
    this.model = model;
    this.domain = domain;
    this.#known = known;
    this.guest = new Guest({ site, model, domain, dice: new Dice("guest") });
  }

  /** Types a `sojourn` command. A remedy has to work, unless it needs space on a disk that is full. */
  async type(
    step: Step | Remedy,
    { mustWork = false, isExcused, codes = [0], env }: Typing = {},
  ): Promise<Output> {
    const output = await this.site.type(step.host, step.words.slice(1), env);
    const { code, text } = output;
    this.note(`${lineOf(step)}\n${text.trimEnd()}\n[exit code ${code}]`);
    this.lastCode = code;
    this.read(step.host, text, code === 0 ? undefined : step.words);
    if (/\(INTERNAL\)/.test(text) || code < 0) this.expect(false, "broken", `${lineOf(step)}: ${text}`);
    if (codes.includes(code) || this.model.meetsLargerCopy(text) || (await isExcused?.())) return output;
    const failure = `"${lineOf(step)}" exits with ${code}: ${text.trim()}`;
    const isDiskFull = this.model.full.size > 0 && /space|room|is full/.test(text);
    // The week types such a remedy on the host that has printed it, which may have no copy.
    const isOnWrongHost =
      "source" in step && step.source.includes("on a host with a copy") && text.includes("NO_COPY_HERE");
    if ("source" in step && !isDiskFull && !isOnWrongHost)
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
    this.remedies.push(...remediesIn(text, { host, owner, name, ...(typed && { typed }) }));
  }

  /** Throws a fault unless `isTrue`, or faults of this kind are known. */
  expect(isTrue: boolean, kind: FaultKind, message: string): void {
    if (!isTrue && !this.#known.has(kind)) throw new Fault(kind, message);
  }

  note(text: string): void {
    this.transcript.push(`${new Date().toISOString().slice(11, 23)} ${text}`);
  }

  show(host: string): Promise<DomainDetail> {
    return this.site.call(host, "show", { domain: this.domain });
  }

  /** If no host has a recovery point, only the VM's own host answers with a list. */
  points(host: string): Promise<readonly Protection[]> {
    return this.site.call(host, "points", { domain: this.domain }).catch((error: { code?: string }) => {
      if (error.code === "DOMAIN_ELSEWHERE" || error.code === "DOMAIN_OUTDATED") return [];
      throw error;
    });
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
