/** The operator deals with hosts that never come back: he revokes them, replaces them, or makes the cluster anew. */

import { type Action, NEVER_DRAWN } from "../action.ts";
import { adoptSettings, receivers, untilPoint } from "../copies.ts";
import { HOSTS } from "../model.ts";
import type { Operator } from "../operator.ts";
import { untilMembersAgree } from "../report-checks.ts";
import { readBackup } from "../saved-files.ts";
import { command, type Step } from "../steps.ts";
import { newestBackup } from "../way-out.ts";
import { restoreLost } from "./restore.ts";

async function revokeHost(operator: Operator, step: Step): Promise<void> {
  const { code, text } = await operator.type(step, { mustWork: step.words.includes("--force") });
  if (code !== 0) return;
  operator.model.wasRevoked(step.words[2]!);
  await untilMembersAgree(operator);
  const [, to] = /is now replicated to (\w+) instead/.exec(text) ?? [];
  if (to === undefined) return;
  await adoptSettings(operator);
  if (receivers(operator).includes(to)) await untilPoint(operator, to, 0);
}

const revoke: Action = {
  verb: "sojourn revoke",
  weight: ({ lost, revoked }) => (lost.size > revoked.size ? 5 : 0),
  draw: ({ up, lost }, dice) => command(dice.pick(up), `revoke ${dice.pick([...lost])}`),
  isPossible: ({ down, lost, revoked }, { host, words }) =>
    !down.has(host) && lost.has(words[2]!) && !revoked.has(words[2]!),
  run: revokeHost,
};

/** A new machine joins with the name and the address of a lost one. */
const replace: Action = {
  ...NEVER_DRAWN,
  verb: "replace",
  isPossible: (model, { host }) => model.lost.has(host) && model.hasOwner && !model.lacksQuorum,
  async run(operator, { host }) {
    const { model, site } = operator;
    const { vm } = model;
    if (!model.revoked.has(host)) await revokeHost(operator, command(vm.owner, `revoke ${host} --force`));
    model.formerIds.add(site.idOf(host));
    await site.install(host, { inviter: vm.owner });
    model.installed(host);
    await untilMembersAgree(operator);
  },
};

/** All hosts are lost. The operator installs three new ones, and restores the newest backup on the step's host. */
const rebuild: Action = {
  ...NEVER_DRAWN,
  verb: "rebuild",
  isPossible: (model) => newestBackup(model) !== undefined,
  async run(operator, { host }) {
    const { model, site } = operator;
    await Promise.all(HOSTS.map((each) => site.erase(each)));
    for (const each of HOSTS) model.erased(each);
    await site.install(host, {});
    await Promise.all(HOSTS.map((each) => each !== host && site.install(each, { inviter: host })));
    for (const each of HOSTS) model.installed(each);
    model.formerIds.clear();
    model.wasFolderRestored = false;
    // The new machine with the owner's name does not have the VM.
    model.isInDoubt = true;
    await untilMembersAgree(operator);
    const folder = newestBackup(model)!;
    const { name } = readBackup(site.path(folder));
    await restoreLost(operator, command(host, `restore ${name} --from ${folder}`), { mustWork: true });
  },
};

export const LOSS_ACTIONS: readonly Action[] = [revoke, replace, rebuild];
