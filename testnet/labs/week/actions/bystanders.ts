/** The hosts hold more than the VM: other VMs, and other data at a path that the VM has used. */

import { randomBytes } from "node:crypto";
import { mkdirSync, rmSync, statSync, symlinkSync, writeFileSync } from "node:fs";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { type Action, NEVER_DRAWN } from "../action.ts";
import { bytesOf } from "../contents.ts";
import { IDLE_GUEST } from "../guest.ts";
import { HOSTS, NEIGHBOUR, ROOT_DISK } from "../model.ts";
import type { Operator } from "../operator.ts";
import { untilMembersAgree } from "../report-checks.ts";
import { readImage } from "../saved-files.ts";
import { IMAGES } from "../site.ts";
import { command, step } from "../steps.ts";

const NEIGHBOURS_MAX = 2;
const NEIGHBOUR_BYTES = 256 << 10;
/** The guest's own stamps stay below this one. */
const INSTALLED_STAMP = 1 << 24;

/** `install on a file` or `on a device`, as the first step: the VM is made anew on a disk that is the operator's own. */
const install: Action = {
  verb: "install",
  ...NEVER_DRAWN,
  isPossible: ({ history, bases, vm }, { host }) =>
    history.present.number === 0 && bases === undefined && host === vm.owner,
  async run(operator, { host, words }) {
    const { model, site } = operator;
    const { name, memoryBytes, disks } = model.vm;
    for (const args of [`stop ${name}`, `destroy ${name} --purge --only-copy`])
      await operator.type(command(host, args), { mustWork: true });
    const length = disks.get(ROOT_DISK)! / BLOCK_SIZE_BYTES;
    const stamps = Uint32Array.from({ length }, (_, block) => INSTALLED_STAMP + block);
    const [path, volume] = [site.path(host, IMAGES, `${name}.raw`), site.path(host, IMAGES, "volume")];
    // A loop device needs root, as a tmpfs does.
    const isDevice = words.includes("device") && site.canFill;
    mkdirSync(site.path(host, IMAGES), { recursive: true });
    writeFileSync(isDevice ? volume : path, bytesOf(stamps));
    if (isDevice) symlinkSync(site.attachDevice(volume), path);
    model.history.wrote(new Map([[ROOT_DISK, stamps]]), Date.now());
    const machine = { hypervisor: "wasm", config: IDLE_GUEST, vbds: [{ name: ROOT_DISK, path }] };
    model.vm.id = (await site.call(host, "create", { name, memoryBytes, ...machine })).domain;
    model.ownDisk = { host, path };
  },
};

/**
 * The VM has left the operator's own disk, and he uses that for something else. `reuse the path for data` writes into
 * the file, `for a new file` replaces it, and `for a VM` also asks Sojourn to make a VM of it.
 */
const reuse: Action = {
  verb: "reuse",
  weight: ({ ownDisk, vm }) => (ownDisk !== undefined && ownDisk.host !== vm.owner ? 40 : 0),
  draw: ({ ownDisk }, dice) =>
    step(ownDisk!.host, `reuse the path for ${dice.pick(["data", "data", "a new file", "a VM"])}`),
  // The model does not know what an adoption of such a copy should give.
  isPossible: (model, { host }) =>
    model.hasOwner &&
    host === model.ownDisk?.host &&
    host !== model.vm.owner &&
    !model.vm.hasFailover &&
    !model.full.has(host) &&
    !model.rescued.some((each) => each.host === host),
  async run(operator, { host, words }) {
    const { model, site } = operator;
    const { path } = model.ownDisk!;
    const isUp = !model.down.has(host);
    // A recovery point that is arriving has the file open.
    const reboots = isUp && model.vm.schedules.has(host);
    if (reboots) await site.powerOff(host);
    const isThere = statSync(path, { throwIfNoEntry: false }) !== undefined;
    const bytes = randomBytes(isThere ? readImage(path).length * BLOCK_SIZE_BYTES : NEIGHBOUR_BYTES);
    if (words.includes("new")) rmSync(path, { force: true });
    writeFileSync(path, bytes, { flush: true });
    model.bystanders.add(host, path);
    model.ownDisk = undefined;
    model.savedFolders.clear();
    model.leftOn.delete(host);
    model.tampered.add(host);
    model.onceTampered.add(host);
    model.changedAtMs.set(host, Date.now());
    if (reboots) await site.powerOn(host).then(() => untilMembersAgree(operator));
    // Sojourn may refuse a path that its records still name.
    if (isUp && words.includes("VM")) await addNeighbour(operator, host, path);
  },
};

const add: Action = {
  verb: "add",
  weight: ({ neighbours }) => (neighbours.size < NEIGHBOURS_MAX ? 6 : 0),
  draw: (_, dice) => step(dice.pick(HOSTS), "add a VM"),
  isPossible: (model, { host }) => model.isWell(host) && !model.isInDoubt,
  run: (operator, { host }) => addNeighbour(operator, host),
};

/** Creates a VM on `path`, or on a new disk, and shuts it down. */
async function addNeighbour(operator: Operator, host: string, path?: string): Promise<void> {
  const { model, site } = operator;
  const name = `${NEIGHBOUR}${model.neighbours.size + 1}-${model.history.present.number}`;
  const disk = path === undefined ? `--disk root=${NEIGHBOUR_BYTES / 1024}KiB` : `--disk root=${path}`;
  const create = command(
    host,
    `create ${name} --hypervisor wasm --memory 4MiB --config ${IDLE_GUEST} ${disk}`,
  );
  if (!(await operator.succeeds(create, { mustWork: path === undefined }))) return;
  model.neighbours.set(name, host);
  // A restored data folder would not know this VM.
  model.savedFolders.clear();
  for (const args of [`stop ${name}`, `status --mute ${name}`])
    await operator.type(command(host, args), { mustWork: true });
  const { vbdFiles = [] } = await site.call(host, "show", { domain: name });
  if (path === undefined) for (const file of vbdFiles) model.bystanders.add(host, file.path);
}

export const BYSTANDER_ACTIONS: readonly Action[] = [install, reuse, add];
