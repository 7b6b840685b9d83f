/** Another VM's disk hangs, like a file on a lost NFS server. The week's VM must not notice. */

import { existsSync, rmSync, writeFileSync } from "node:fs";
import { HangingDisk, STORAGE_DAEMON } from "../../../harness/hanging-disk.ts";
import { isInstalled } from "../../../harness/is-installed.ts";
import { type Action, isUsuallyPossible } from "../action.ts";
import { COMMAND_LIMIT, eventually, Fault } from "../fault.ts";
import { HOSTS, type Model, NAMES, NEIGHBOUR } from "../model.ts";
import type { Operator } from "../operator.ts";
import { command, type Step, step, verbOf } from "../steps.ts";
import { BACKUP_ACTIONS } from "./backups.ts";
import { REPLICATION_ACTIONS } from "./replication.ts";
import { VM_ACTIONS } from "./vm.ts";

const DISK_BYTES = 1 << 20;
const WRITING_GUEST = JSON.stringify({ workload: "web", fillBytes: 1 << 16, opsPerSecond: 20 });
const MEANWHILE = [...VM_ACTIONS, ...REPLICATION_ACTIONS, ...BACKUP_ACTIONS].filter(({ verb }) =>
  /^sojourn (migrate|protect|backup|stop|start)$/.test(verb),
);

/** `beta: hang a disk during sojourn migrate web beta`: the disk is on beta, and the command is typed on the VM's host. */
const hang: Action = {
  verb: "hang",
  weight: (model) => (model.hasOwner ? 6 : 0),
  draw(model, dice) {
    const { words } = dice.weighted(MEANWHILE, (action) => action.weight(model)).draw(model, dice);
    return step(dice.pick([model.vm.owner, ...HOSTS]), `hang a disk during ${words.join(" ")}`);
  },
  isPossible(model, given) {
    const { action, typed } = commandIn(given, model);
    const areWell = HOSTS.every((host) => model.isWell(host)) && model.hasOwner && !model.isInDoubt;
    return areWell && action !== undefined && (action.isPossible ?? isUsuallyPossible)(model, typed);
  },
  async run(operator, given) {
    const { action, typed } = commandIn(given, operator.model);
    const work = (): Promise<void> => action!.run(operator, typed);
    if (operator.site.canFill && existsSync("/dev/fuse") && isInstalled(STORAGE_DAEMON))
      return whileHanging(operator, given.host, work);
    operator.note(`no disk hangs: that needs root, FUSE and ${STORAGE_DAEMON}`);
    await work();
  },
};

function commandIn({ words }: Step, { vm }: Model): { action: Action | undefined; typed: Step } {
  const rest = words.slice(words.indexOf("during") + 1);
  const typed = { host: vm.owner, words: NAMES.includes(rest[2] ?? "") ? rest.with(2, vm.name) : rest };
  return { action: MEANWHILE.find(({ verb }) => verb === verbOf(typed)), typed };
}

/** Creates another VM on the host, lets its disk hang during `work`, checks that VM, and deletes it. */
async function whileHanging(operator: Operator, host: string, work: () => Promise<void>): Promise<void> {
  const { site, model } = operator;
  const name = `${NEIGHBOUR}-hung-${operator.commands.length}`;
  const [image, path] = [site.path(`${name}.image`), site.path(`${name}.img`)];
  const type = (args: string): Promise<unknown> => operator.type(command(host, args), { mustWork: true });
  const untilNamed = (isNamed: boolean): Promise<void> =>
    eventually(async () => {
      const { wants } = await site.call(host, "status", {});
      if (wants.some(({ code, says }) => code === "DISK_HANGS" && says.includes(path)) !== isNamed)
        throw new Fault(
          "false-status",
          `${path} ${isNamed ? "hangs" : "answers"}, and ${host} says otherwise`,
        );
    });
  writeFileSync(image, Buffer.alloc(DISK_BYTES));
  const disk = await HangingDisk.mount(image, path, { seenBy: site.host(host).pids()[0]! });
  try {
    await type(
      `create ${name} --hypervisor wasm --memory 8MiB --config ${WRITING_GUEST} --disk root=${path}`,
    );
    await type(`verify ${name}`);
    // A command that waits for this disk has to reach its limit first.
    await disk.hang({ secondsMax: (3 * COMMAND_LIMIT.ms) / 1000 });
    await untilNamed(true);
    if ((await site.call(host, "show", { domain: name })).waitsForDisk)
      throw new Fault("hangs", `the data process of ${host} waits for ${path}`);
    await operator.guest.write();
    await work();
    await disk.resume();
    await untilNamed(false);
    for (const args of [`verify ${name}`, `stop ${name}`, `destroy ${name} --purge --only-copy`])
      await type(args);
  } finally {
    await disk.remove();
  }
  for (const file of [image, path]) rmSync(file);
  // A restored data folder would not know what has become of that VM.
  model.savedFolders.clear();
}

export const HANGING_ACTIONS: readonly Action[] = [hang];
