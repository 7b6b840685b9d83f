/** Types every second command on a host that does not have the VM. The model and all checks stay those of the step's host. */

import { isAbsolute } from "node:path";
import type { Output } from "../../harness/terminal.ts";
import type { Model } from "./model.ts";
import type { Site } from "./site.ts";
import { type Step, verbOf, vmIndexOf } from "./steps.ts";

/** Any host sends these to the VM's host. */
const TO_OWNER = [
  "start",
  "stop",
  "destroy",
  "migrate",
  "resize",
  "set",
  "label",
  "protect",
  "release",
  "restore",
  "backup --every",
  "end backup",
].map((name) => `sojourn ${name}`);

/** `forwardable`: the commands that another host could have sent. `far`: those that one has sent. */
export type FarCounts = { forwardable: number; far: number };

/** Another host, the arguments that mean the same there, and the hosts that have to allow them. */
export type FarCommand = { host: string; args: string[]; allowers: string[] };

export class FarTyping {
  readonly counts: FarCounts = { forwardable: 0, far: 0 };
  readonly #site: Site;
  readonly #model: Model;
  #isTyping = false;

  constructor(site: Site, model: Model) {
    this.#site = site;
    this.#model = model;
  }

  /** Counts the command. Returns undefined if it is to be typed on its own host; else call `type` at once. */
  async choose(step: Step): Promise<FarCommand | undefined> {
    const { counts } = this;
    const model = this.#model;
    const hosts = model.others.filter((host) => host !== step.host && model.isWell(host));
    const args = farArguments(model, step, (folder) => this.#site.path(folder));
    // `undrain --back` moves the VM away from its present host.
    const allowers = [...new Set([step.host, ...(step.words.includes("--back") ? [model.vm.owner] : [])])];
    const canAllow = allowers.every((host) => model.isWell(host));
    if (hosts.length === 0 || args === undefined || !canAllow) return undefined;
    const rights = await Promise.all(allowers.map((host) => this.#site.call(host, "allowed", {})));
    // The command's end would take away a right that a maintenance run or another command needs.
    const isRightInUse = rights.flat().length > 0 || this.#isTyping;
    counts.forwardable++;
    if (isRightInUse || 2 * (counts.far + 1) > counts.forwardable) return undefined;
    this.#isTyping = true;
    return { host: hosts[counts.far++ % hosts.length]!, args, allowers };
  }

  /** The right lasts for this command only, so that a command which a step types on the wrong host is still refused. */
  async type({ host, args, allowers }: FarCommand): Promise<Output> {
    const site = this.#site;
    try {
      for (const allower of allowers) await site.call(allower, "allow", { host, admin: true });
      const output = await site.type(host, args);
      for (const allower of allowers) await site.call(allower, "disallow", { host });
      return output;
    } finally {
      this.#isTyping = false;
    }
  }
}

/** Returns the arguments with which another host carries the step out on the step's host; undefined if none can. */
export function farArguments(
  model: Model,
  step: Step,
  pathOf: (folder: string) => string,
): string[] | undefined {
  const [program, verb = "", ...rest] = step.words;
  // A host's own boot runs `undrain --crashed`.
  if (program !== "sojourn" || rest.includes("--crashed")) return undefined;
  if (verb === "drain" || verb === "undrain")
    return rest.length === 0 || rest[0]!.startsWith("--") ? [verb, step.host, ...rest] : undefined;
  const named = step.words[vmIndexOf(step)] === model.vm.name ? namingOptions(model, step) : undefined;
  const isFolder = (index: number): boolean => rest[index - 1] === (verb === "backup" ? "--to" : "--from");
  const args = rest.map((word, index) => (isFolder(index) && !isAbsolute(word) ? pathOf(word) : word));
  return named && [verb, ...args, ...named];
}

/** Returns the options that name the step's host, for a command that otherwise means the host on which it is typed. */
function namingOptions(model: Model, step: Step): string[] | undefined {
  const { host, words } = step;
  const verb = verbOf(step);
  const has = (...options: string[]): boolean => options.some((option) => words.includes(option));
  if (verb === "sojourn restore" && (has("--as") || !model.hasOwner)) return ["--to", host];
  if (verb === "sojourn backup") return has("--to") ? ["--on", host] : undefined;
  if (verb === "sojourn recover" || verb === "sojourn purge" || has("--purge")) return ["--on", host];
  return (TO_OWNER.includes(verb) || has("--accept", "--put-back")) && model.isWellOwner(host)
    ? []
    : undefined;
}
