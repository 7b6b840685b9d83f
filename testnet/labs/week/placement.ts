/** The hosts' labels, the VM's rule and its home decide where it may go. Both kinds of week use this file. */

import type { DomainRow, MemberRow } from "../../../node/contract/api.ts";
import type { Dice } from "./dice.ts";
import { eventually, Fault } from "./fault.ts";
import { command, OWNER, type Step } from "./steps.ts";

/** The only label that a host can have, and that the VM can require. */
const SITE = "site=a";
const NO_SITE = "site-";

export class Placement {
  /** The hosts that have the label. */
  readonly labelled: Set<string> = new Set();
  /** The VM requires that label. */
  hasRule = false;
  /** The VM's own label. */
  tier: string | undefined;
  /** The host that may fetch the VM, as the VM's host has said after the last step. */
  home: string | undefined;

  allows(host: string): boolean {
    return !this.hasRule || this.labelled.has(host);
  }

  /** Draws a `sojourn label` for the VM `name`, or for one of `hosts`. */
  draw(name: string, hosts: readonly string[], dice: Dice): Step {
    if (this.home !== undefined && dice.chance(0.2)) return command(OWNER, `label ${name} --no-home`);
    if (dice.chance(0.2)) return command(OWNER, `label ${name} tier=${dice.pick(["front", "back"])}`);
    if ((this.hasRule || this.labelled.size > 0) && dice.chance(0.5))
      return command(OWNER, `label ${name} --require ${this.hasRule ? NO_SITE : SITE}`);
    const host = dice.pick(hosts);
    return command(host, `label --host ${this.labelled.has(host) ? NO_SITE : SITE}`);
  }

  /** Notes a `sojourn label` that has worked. */
  note({ host, words }: Step): void {
    const isSet = words.includes(SITE);
    if (words.includes("--host")) this.labelled[isSet ? "add" : "delete"](host);
    if (words.includes("--require")) this.hasRule = isSet;
    this.tier = words.find((word) => word.startsWith("tier="))?.split("=")[1] ?? this.tier;
  }

  /** Takes the labels of a VM that a restore may have created anew. */
  adopt({ labels, requires }: DomainRow): void {
    this.tier = labels?.tier;
    this.hasRule = requires?.site !== undefined;
  }

  /** Throws if the rule forbids this move. The way home is exempt from a label that was lacking before. */
  checkMove(to: string): void {
    if (!this.allows(to) && to !== this.home)
      throw new Fault("false-place", `the VM requires ${SITE}, and has moved to ${to}, which lacks it`);
  }

  /** Call this after a drain has moved the VM. Throws unless its home is the first host that it has left so. */
  async checkHome(from: string, to: string, show: () => Promise<DomainRow>): Promise<void> {
    if (to === this.home) return;
    const wanted = this.home ?? from;
    await eventually(async () => {
      const found = (await show()).home?.hostName;
      if (found !== wanted) throw new Fault("false-settings", `the VM's home is ${found}, not ${wanted}`);
    });
  }

  /** Throws unless this report has the VM's label and rule. */
  checkVm(where: string, { labels, requires }: DomainRow): void {
    if (labels?.tier === this.tier && (requires?.site !== undefined) === this.hasRule) return;
    const truth = `the VM has the tier ${this.tier}, and ${this.hasRule ? "a" : "no"} rule`;
    throw new Fault("false-settings", `${truth}; ${where} says ${JSON.stringify({ labels, requires })}`);
  }

  /** Throws unless this report has the label of each host that is alive. */
  checkHosts(where: string, members: readonly MemberRow[]): void {
    for (const { hostName, state, labels } of members)
      if (state === "alive" && (labels?.site !== undefined) !== this.labelled.has(hostName))
        throw new Fault("false-settings", `${where} gives ${hostName} the labels ${JSON.stringify(labels)}`);
  }
}
