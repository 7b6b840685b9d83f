/** `sojourn set`: changes a VM's name and virtual hardware. */

import { type Command, InvalidArgumentError } from "commander";
import type { SetParams, VbdRequest } from "../contract/api.ts";
import { collect, integer, memorySize } from "./arguments.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { settingsText, vbdRequest } from "./machine-options.ts";
import { printable, UsageError } from "./output.ts";

type SetOptions = ApiOptions & {
  name?: string;
  memory?: number;
  cpus?: number;
  cpuCommon?: boolean;
  cpuHosts?: string;
  disk?: VbdRequest[];
  flatten?: boolean;
  overwriteDisks?: boolean;
  renameDisk?: { from: string; to: string }[];
  removeDisk?: string[];
  deleteFiles?: boolean;
  nic?: { mac?: string; bridge: string }[];
  removeNic?: string[];
  config?: string;
};

export function addSet(program: Command): void {
  addApiCommand(program, "set", {
    summary:
      "change the name, memory, processors, disks and network cards of a VM that is off; the name, and with libvirt --cpu-common, also while it runs. Its history stays, and replicas on other hosts still get only what changes",
    example: "sojourn set web --name shop --memory 4GiB --disk data=20GiB",
  })
    .argument("<vm>", "name or id")
    .option("--name <name>", "its new name, which no other VM of the cluster has")
    .option("--memory <size>", "the guest's memory, such as 2GiB", memorySize)
    .option("--cpus <n>", "virtual processors", integer({ min: 1 }))
    .option("--cpu-common", "Xen and libvirt: give it only the processor features that all hosts have")
    .option(
      "--cpu-hosts <hosts>",
      "with --cpu-common: count only its own host and these, separated by commas",
    )
    .option(
      "--disk <name=size|name=path|name=copy:path>",
      "a new disk, as for `create`; a disk that the VM has gets this size, never less than before; repeatable",
      collect(vbdRequest),
    )
    .option(
      "--remove-disk <name>",
      "take a disk away; its file stays, and the output names it; repeatable",
      list,
    )
    .option("--delete-files", "with --remove-disk: delete the files that Sojourn created for these disks")
    .option("--rename-disk <old=new>", "another name for a disk; repeatable", collect(newName))
    .option(
      "--nic <bridge|mac=bridge>",
      "a new network card on this bridge; a card that the VM has is moved to it; repeatable",
      collect(card),
    )
    .option("--remove-nic <mac>", "take a network card away; repeatable", list)
    .option(
      "--config <json>",
      "other settings of the hypervisor adapter, as for `create`: JSON, or a file with JSON. Those that it does not name stay; null removes one",
    )
    .option("--flatten", "as for `create`, for an image that --disk copies")
    .option("--overwrite-disks", "as for `create`, for files and devices that --disk names")
    .action(set);
}

const list = collect((text: string) => text);

function newName(text: string): { from: string; to: string } {
  const [, from, to] = /^([^=]+)=([^=]+)$/.exec(text) ?? [];
  if (from === undefined || to === undefined) throw new InvalidArgumentError("It must be OLD=NEW.");
  return { from, to };
}

function card(text: string): { mac?: string; bridge: string } {
  const [bridge = "", mac, ...others] = text.split("=").toReversed();
  if (bridge === "" || mac === "" || others.length > 0)
    throw new InvalidArgumentError("It must be BRIDGE, or MAC=BRIDGE, such as 52:54:00:12:34:56=br0.");
  return { ...(mac !== undefined && { mac }), bridge };
}

async function set(domain: string, options: SetOptions): Promise<void> {
  const request = wishOf(options);
  if (Object.keys(request).length === 0)
    throw new UsageError("say what to change, such as --memory 4GiB: `sojourn set --help` lists the options");
  await withClient(options, async (client) => {
    const done = await client.call("set", { domain, ...request });
    const called = options.name === undefined ? "" : `: it is called ${printable(done.name)} now`;
    const lines = [
      `changed ${printable(domain)}${called}`,
      ...done.notes.map((note) => `  ${printable(note)}`),
    ];
    printResult(options, done, () => `${lines.join("\n")}\n`);
  });
}

function wishOf(options: SetOptions): Omit<SetParams, "domain"> {
  const { name, memory, cpus, disk, renameDisk, removeDisk, deleteFiles, nic, removeNic, config } = options;
  const { flatten = false, overwriteDisks = false, cpuCommon, cpuHosts } = options;
  if (cpuHosts !== undefined && !cpuCommon) throw new UsageError("--cpu-hosts needs --cpu-common");
  if (deleteFiles && removeDisk === undefined)
    throw new UsageError("--delete-files is for the disks that --remove-disk names");
  if (flatten && !disk?.some(({ image }) => image !== undefined))
    throw new UsageError("--flatten is for an image that is copied: add --disk NAME=copy:FILE");
  const vbds = disk?.map((each) => ({
    ...each,
    ...(flatten && each.image !== undefined && { flatten }),
    ...(overwriteDisks && each.path !== undefined && { overwrite: true }),
  }));
  return {
    ...(name !== undefined && { name }),
    ...(memory !== undefined && { memoryBytes: memory }),
    ...(cpus !== undefined && { cpus }),
    ...(cpuCommon && { commonCpu: cpuHosts === undefined ? {} : { hosts: cpuHosts.split(",") } }),
    ...(vbds !== undefined && { vbds }),
    ...(renameDisk !== undefined && { renamedVbds: renameDisk }),
    ...(removeDisk !== undefined && { removedVbds: removeDisk }),
    ...(deleteFiles && { deletesFiles: true }),
    ...(nic !== undefined && { nics: nic }),
    ...(removeNic !== undefined && { removedNics: removeNic }),
    ...(config !== undefined && { config: settingsText(config) }),
  };
}
