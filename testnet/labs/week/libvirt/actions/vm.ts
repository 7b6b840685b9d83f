/** The VM is installed, edited, started, powered off, moved and replicated. */

import { writeFileSync } from "node:fs";
import type { Output } from "../../../../harness/terminal.ts";
import { remediesIn } from "../../remedies.ts";
import { command, lineOf, OWNER, optionOf, type Step, step, verbOf } from "../../steps.ts";
import { untilPoint } from "../checks.ts";
import { type Image, makeImage, newImage, newStamps } from "../images.ts";
import { NAME, ROOT_DISK } from "../model.ts";
import { type Action, ANY_MOMENT, type Operator, SAVING } from "../operator.ts";

/** A guest without an operating system does not give a virtio disk back, so further disks are attached by SCSI. */
function domainXml(uuid: string, { path, format }: Image, traits: readonly string[]): string {
  const isUncached = traits.includes("uncached");
  return `<domain type='qemu'>
  <name>${NAME}</name>
  <uuid>${uuid}</uuid>
  <memory unit='MiB'>16</memory>
  <os><type arch='x86_64' machine='${traits.includes("q35") ? "q35" : "pc"}'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    <disk type='file' device='disk'>
      <driver name='qemu' type='${format}'${isUncached ? " cache='none' io='native'" : ""}/>
      <source file='${path}'/>
      <target dev='${ROOT_DISK}' bus='virtio'/>
    </disk>
    <controller type='scsi' model='virtio-scsi'/>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
</domain>`;
}

const STATES = ["running", "running", "off"].flatMap((state) => [state, `${state} uncached`]);

/**
 * The first step of a week. An `overlay` is a qcow2 image on a base image. The VM is registered `running` or `off`.
 * With `uncached`, its first disk bypasses the host's page cache. `q35` is the newer machine type.
 */
const install: Action = {
  verb: "install",
  weight: ({ id }) => (id === undefined ? 1000 : 0),
  draw(_, dice) {
    const kind = dice.pick(["raw", "raw", "qcow2", "qcow2", "overlay"]);
    return step(OWNER, `install ${kind} ${dice.pick(STATES)} ${dice.pick(["", "q35"])}`);
  },
  isPossible: ({ id }) => id === undefined,
  async run(operator, { host, words: [, kind, state, ...traits] }) {
    const { site, model } = operator;
    const stamps = newStamps(model);
    const base = await makeImage(operator, kind === "raw" ? "raw" : "qcow2", stamps);
    const image = kind === "overlay" ? newImage(model, "qcow2") : base;
    if (image !== base)
      await site.hosts.run(
        host,
        "qemu-img",
        "create",
        "-f",
        "qcow2",
        "-F",
        "qcow2",
        "-b",
        base.path,
        image.path,
      );
    model.changed(ROOT_DISK, stamps, 0);
    writeFileSync(site.path("vm.xml"), domainXml(model.uuid, image, traits));
    await operator.type(step(host, "virsh define vm.xml"), { mustWork: true });
    model.isRunning = state !== "off";
    if (model.isRunning) await operator.virsh("start", [], { mustWork: true });
    const output = await operator.type(command(host, `create --from-libvirt ${NAME}`), { mustWork: true });
    model.id = (await operator.show(host)).id;
    return output;
  },
};

/** Gives the VM's next boot a new title. */
const edit: Action = {
  verb: "virsh desc",
  weight: () => 6,
  draw: () => step(OWNER, `virsh desc ${NAME} --config --title`),
  isPossible: (model) => model.hasOwner,
  moments: [...ANY_MOMENT, "migration", "migration"],
  async run(operator, { words }) {
    const { model } = operator;
    const number = model.nextNumber();
    const output = await operator.virsh("desc", [...words.slice(3), `${number}`]);
    if (output.code === 0) model.edit = number;
    return output;
  },
};

function start(program: string): Action {
  return {
    verb: `${program} start`,
    weight: ({ isPaused }) => (isPaused ? 5 : 40),
    draw: () => step(OWNER, `${program} start ${NAME}`),
    isPossible: (model, { host }) => model.hasOwner && host === model.owner && !model.isActive,
    async run(operator, typed) {
      const output = await operator.type(typed, { mustWork: true });
      operator.model.isRunning = output.code === 0;
      operator.model.isPaused = false;
      return output;
    },
  };
}

function destroy(program: string): Action {
  return {
    verb: `${program} destroy`,
    weight: () => (program === "virsh" ? 3 : 1),
    draw: () => step(OWNER, `${program} destroy ${NAME}`),
    isPossible: (model) => model.isRunning,
    // Sojourn's own command waits for the work that a fault point holds.
    moments: program === "virsh" ? SAVING : ["backup"],
    async run(operator, typed) {
      const output = await operator.type(typed, { mustWork: true });
      if (output.code === 0) operator.model.ended();
      return output;
    },
  };
}

/** A script powers the VM off, and starts it again at once. */
const reboot: Action = {
  verb: "reboot",
  weight: () => 3,
  draw: () => step(OWNER, "reboot guest"),
  isPossible: (model) => model.isRunning,
  moments: SAVING,
  async run(operator) {
    await operator.virsh("destroy", [], { mustWork: true });
    operator.model.job = undefined;
    return operator.virsh("start", [], { mustWork: true });
  },
};

/** libvirt's records of checkpoints and external snapshots do not travel. Only they and its jobs may hold a VM back. */
const REMOVALS = ["virsh checkpoint-delete", "virsh snapshot-delete"];

/** Types `migrate`, and again after each removal that its refusal names. */
async function migrateByRemedies(operator: Operator, typed: Step): Promise<Output> {
  for (;;) {
    const output = await operator.type(typed);
    if (output.code === 0 || operator.model.job !== undefined) return output;
    const remedies = remediesIn(output.text, { host: typed.host, name: NAME, programs: ["virsh"] });
    let isRemoved = false;
    for (const remedy of remedies)
      if (REMOVALS.includes(verbOf(remedy))) isRemoved ||= (await operator.type(remedy)).code === 0;
    operator.expect(isRemoved, "refused", `"${lineOf(typed)}" exits with ${output.code}: ${output.text}`);
    if (!isRemoved) return output;
    operator.model.checkpoint = undefined;
  }
}

const migrate: Action = {
  verb: "sojourn migrate",
  weight: () => 9,
  draw: (model, dice) => command(OWNER, `migrate ${NAME} ${dice.pick(model.others)}`),
  isPossible: (model, { words }) => model.hasOwner && model.others.includes(words[3]!),
  async run(operator, typed) {
    const { model } = operator;
    const to = typed.words[3]!;
    const output = await (model.placement.allows(to)
      ? migrateByRemedies(operator, typed)
      : operator.type(typed));
    if (output.code !== 0) return output;
    model.placement.checkMove(to);
    model.movedTo(to);
    return output;
  },
};

const protect: Action = {
  verb: "sojourn protect",
  weight: ({ replicas }) => (replicas.size === 0 ? 80 : 2),
  draw: (model, dice) =>
    command(
      OWNER,
      `protect ${NAME} --on ${dice.pick(model.others)} --every 10s ${dice.pick(["", "--keep 3"])}`,
    ),
  isPossible: (model, typed) =>
    model.hasOwner && typed.host === model.owner && model.others.includes(optionOf(typed, "--on") ?? ""),
  async run(operator, typed) {
    const { model } = operator;
    const host = optionOf(typed, "--on")!;
    const output = await operator.type(typed, { mustWork: model.job === undefined });
    if (output.code !== 0) return output;
    model.replicas.add(host);
    model.choices.chose(host);
    if (model.job === undefined) await untilPoint(operator, host, 0);
    return output;
  },
};

const wait: Action = {
  verb: "wait",
  weight: () => 3,
  draw: () => step(OWNER, "wait for points"),
  isPossible: (model) => model.isRunning && model.receivers.length > 0 && model.job === undefined,
  async run(operator) {
    const sinceMs = Date.now();
    for (const host of operator.model.receivers) await untilPoint(operator, host, sinceMs);
    return undefined;
  },
};

export const VM_ACTIONS: readonly Action[] = [
  install,
  edit,
  ...["virsh", "sojourn"].flatMap((program) => [start(program), destroy(program)]),
  reboot,
  migrate,
  protect,
  wait,
];
