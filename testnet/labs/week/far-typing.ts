/** Types a step's command on a host that does not have the VM. The model and all checks stay those of the step's host. */

import { isAbsolute } from "node:path";
import type { Output } from "../../harness/terminal.ts";
import type { Model } from "./model.ts";
import type { Site } from "./site.ts";
import type { Step } from "./steps.ts";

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
];

export type FarTyping = { host: string; args: string[] };

/** Returns another host and the arguments that mean the same there; undefined if the step cannot be typed elsewhere. */
export async function farTyping(
  site: Site,
  model: Model,
  step: Step,
  turn: number,
): Promise<FarTyping | undefined> {
  const hosts = model.others.filter((host) => host !== step.host && model.isWell(host));
  const host = hosts[turn % hosts.length];
  const named = namingOptions(model, step);
  if (host === undefined || named === undefined || !model.isWell(step.host)) return undefined;
  // The step must not change rights that the week has given for another purpose.
  if ((await site.call(step.host, "allowed", {})).length > 0) return undefined;
  const [, verb, ...rest] = step.words;
  const isFolder = (index: number): boolean => rest[index - 1] === (verb === "backup" ? "--to" : "--from");
  const args = rest.map((word, index) => (isFolder(index) && !isAbsolute(word) ? site.path(word) : word));
  return { host, args: [verb!, ...args, ...named] };
}

/** Returns the options that name the step's host, for a command that otherwise means the host on which it is typed. */
function namingOptions(model: Model, { host, words }: Step): string[] | undefined {
  const [program, verb = "", vm] = words;
  if (program !== "sojourn" || vm !== model.vm.name) return undefined;
  if (verb === "restore" && (words.includes("--as") || !model.hasOwner)) return ["--to", host];
  if (verb === "backup") return words.includes("--to") ? ["--on", host] : undefined;
  if (verb === "recover" || verb === "purge" || words.includes("--purge")) return ["--on", host];
  return TO_OWNER.includes(verb) && model.isWellOwner(host) ? [] : undefined;
}

/** The right lasts for this command only, so that a command which a step types on the wrong host is still refused. */
export async function typeFar(site: Site, step: Step, { host, args }: FarTyping): Promise<Output> {
  await site.call(step.host, "allow", { host, admin: true });
  try {
    return await site.type(host, args);
  } finally {
    await site.call(step.host, "disallow", { host });
  }
}
