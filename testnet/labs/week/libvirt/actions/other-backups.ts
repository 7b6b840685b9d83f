/** Another program backs the VM up through libvirt. Its backups have to be right, too. */

import { rmSync, writeFileSync } from "node:fs";
import type { Output } from "../../../../harness/terminal.ts";
import { eventually, Fault } from "../../fault.ts";
import type { State } from "../../history.ts";
import { OWNER, step } from "../../steps.ts";
import { makeImage, newImage, readImage } from "../images.ts";
import { NAME, ROOT_DISK } from "../model.ts";
import { type Action, ANY_MOMENT, type Operator, SAVING } from "../operator.ts";

/** QEMU may make a socket in this folder of its host. */
const SOCKET = "/var/tmp/backup.sock";

function begin(operator: Operator, xml: string): Promise<Output> {
  writeFileSync(operator.site.path("backup.xml"), xml);
  return operator.virsh("backup-begin", ["backup.xml"]);
}

/** These backups have only the first disk. */
function expectRootDisk({ model }: Operator, what: string, stamps: Uint32Array, state: State): void {
  model.history.expect(what, new Map([...state.contents, [ROOT_DISK, stamps]]), [state]);
}

/** QEMU serves the disk as of now, until `virsh domjobabort`. */
async function beginPull(operator: Operator): Promise<Output> {
  const { site, model } = operator;
  const socket = site.hosts.path(model.owner, SOCKET);
  rmSync(socket, { force: true });
  const scratch = `<scratch file='${newImage(model, "qcow2").path}'/>`;
  const output = await begin(
    operator,
    `<domainbackup mode='pull'><server transport='unix' socket='${SOCKET}'/>
      <disks><disk name='${ROOT_DISK}' type='file'>${scratch}</disk></disks></domainbackup>`,
  );
  if (output.code === 0) model.job = { type: "backup", state: model.history.present };
  return output;
}

/** QEMU writes the disk to a file; after a checkpoint, only the clusters that have changed since. */
async function push(operator: Operator): Promise<Output> {
  const { site, model } = operator;
  const { checkpoint, owner } = model;
  const target = newImage(model, "qcow2");
  const output = await begin(
    operator,
    `<domainbackup>${checkpoint === undefined ? "" : `<incremental>${checkpoint.name}</incremental>`}
      <disks><disk name='${ROOT_DISK}' type='file'><target file='${target.path}'/><driver type='qcow2'/></disk></disks>
    </domainbackup>`,
  );
  if (output.code !== 0) return output;
  await eventually(async () => {
    const { text } = await operator.virsh("domjobinfo");
    if (!/Job type: +None/.test(text)) throw new Fault("hangs", `libvirt's backup does not end: ${text}`);
  });
  if (checkpoint !== undefined) {
    const { path } = await makeImage(operator, "raw", checkpoint.stamps);
    await site.hosts.run(owner, "qemu-img", "rebase", "-u", "-F", "raw", "-b", path, target.path);
  }
  expectRootDisk(
    operator,
    "libvirt's backup",
    await readImage(operator, owner, target),
    model.history.present,
  );
  return output;
}

const backupBegin: Action = {
  verb: "virsh backup-begin",
  weight: ({ checkpoint }) => (checkpoint === undefined ? 5 : 12),
  draw: ({ checkpoint }, dice) =>
    step(
      OWNER,
      `virsh backup-begin ${NAME} ${dice.chance(checkpoint === undefined ? 0.7 : 0.2) ? "pull" : "push"}`,
    ),
  isPossible: (model) => model.isRunning && model.job === undefined,
  moments: ANY_MOMENT,
  run: (operator, { words }) => (words[3] === "pull" ? beginPull(operator) : push(operator)),
};

/** The program reads its backup, and ends the job. */
const backupEnd: Action = {
  verb: "virsh domjobabort",
  weight: () => 30,
  draw: () => step(OWNER, `virsh domjobabort ${NAME}`),
  isPossible: ({ job }) => job?.type === "backup",
  moments: SAVING,
  async run(operator, typed) {
    const { model } = operator;
    const { state } = model.job as { state: State };
    const path = `nbd+unix:///${ROOT_DISK}?socket=${SOCKET}`;
    expectRootDisk(
      operator,
      "libvirt's backup",
      await readImage(operator, model.owner, { path, format: "raw" }),
      state,
    );
    model.job = undefined;
    return operator.type(typed, { mustWork: true });
  },
};

const checkpointCreate: Action = {
  verb: "virsh checkpoint-create-as",
  weight: () => 4,
  draw: () => step(OWNER, `virsh checkpoint-create-as ${NAME}`),
  isPossible: (model) =>
    model.isRunning && model.checkpoint === undefined && model.disk(ROOT_DISK)?.format === "qcow2",
  moments: SAVING,
  async run(operator) {
    const { model } = operator;
    const name = `c${model.nextNumber()}`;
    const output = await operator.virsh("checkpoint-create-as", [name, "--diskspec", ROOT_DISK]);
    if (output.code === 0) model.checkpoint = { name, stamps: model.contents.get(ROOT_DISK)! };
    return output;
  },
};

const checkpointDelete: Action = {
  verb: "virsh checkpoint-delete",
  weight: () => 5,
  draw: () => step(OWNER, `virsh checkpoint-delete ${NAME}`),
  isPossible: (model) => model.isRunning && model.checkpoint !== undefined,
  moments: SAVING,
  async run(operator) {
    const { model } = operator;
    const output = await operator.virsh("checkpoint-delete", [model.checkpoint!.name]);
    if (output.code === 0) model.checkpoint = undefined;
    return output;
  },
};

export const OTHER_BACKUP_ACTIONS: readonly Action[] = [
  backupBegin,
  backupEnd,
  checkpointCreate,
  checkpointDelete,
];
