/** `sojourn create --from-libvirt`, `--from-xl` and `--all`: registers VMs that libvirt or xl has on this host. */

import { toType } from "../../protocol/command-text.ts";
import { isPlainName, nameLike } from "../../protocol/names.ts";
import { typedPath } from "../config/typed-paths.ts";
import type { Api, ApiErrorBody, CreateParams } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { type ApiOptions, printResult, withClient } from "./command.ts";
import { tellingWhatGoesOn } from "./interrupted.ts";
import { printable, UsageError } from "./output.ts";
import { asideOf, withoutXlFile } from "./setup/xl-file.ts";
import { type Done, forEachVm } from "./several.ts";

export type RegisterOptions = ApiOptions & {
  fromLibvirt?: string[];
  fromXl?: string[];
  all?: boolean;
  type?: "pvh" | "pvshim";
};

/** One VM to register. `read` needs no daemon, and returns the work that does. */
type Source = { id: string; name: string; read(): Promise<(client: ControlClient) => Promise<Done>> };

type Created = Api["create"]["result"];

/** `name`: the name in Sojourn, which only a single VM can get. */
export async function register(name: string | undefined, options: RegisterOptions): Promise<void> {
  const { fromLibvirt = [], fromXl = [], all, type } = options;
  const named = [
    ...fromLibvirt.map((vm) => ofLibvirt(vm, name)),
    ...fromXl.map((file) => ofXl(typedPath(file), { name, type })),
  ];
  if (all && named.length > 0) throw new UsageError("name VMs or give --all, but not both");
  if (name !== undefined && named.length !== 1)
    throw new UsageError(`${name} would be the new name of several VMs: leave it out`);
  if (named.length === 1) {
    const { result, text } = await withClient(options, await named[0]!.read());
    return printResult(options, result, () => text);
  }
  const inventory = all ? await withClient(options, (client) => client.call("inventory", {})) : undefined;
  const vms = inventory?.unregistered.map((vm) => ofInventory(vm, type)) ?? named;
  if (vms.length === 0)
    return printResult(
      options,
      { ok: true, domains: [] },
      () => "this host has no VM that is not registered\n",
    );
  await forEachVm({ vms }, options, {
    past: "registered",
    atOnce: 1,
    run: async (client, vm) => (await vm.read())(client),
  });
}

function ofInventory(
  { hypervisor, name, uuid }: Api["inventory"]["result"]["unregistered"][number],
  type: RegisterOptions["type"],
): Source {
  const plain = isPlainName(name) ? undefined : nameLike(name);
  if (hypervisor === "libvirt") return { ...ofLibvirt(uuid, plain), name };
  const read: Source["read"] = async () => {
    const { fileOfGuest } = await import("./setup/from-xl.ts");
    return ofXl(await fileOfGuest(name), { name: plain, type }).read();
  };
  return { id: uuid, name, read };
}

function ofLibvirt(vm: string, name: string | undefined): Source {
  const read: Source["read"] = async () => {
    const { readLibvirtDomain } = await import("./setup/from-libvirt.ts");
    const params = await readLibvirtDomain(vm, name);
    return (client) =>
      callCreate(client, params).then(createdText, (error: Partial<ApiErrorBody>) => {
        const { isRegistered, name: registered, domain } = error.detail ?? {};
        if (!isRegistered || (name !== undefined && name !== registered)) throw error;
        return registeredAlready(client, String(domain));
      });
  };
  return { id: vm, name: vm, read };
}

function ofXl(
  file: string,
  { name, type }: { name: string | undefined; type: RegisterOptions["type"] },
): Source {
  const read: Source["read"] = async () => {
    const { readXlDomain, nameInFile } = await import("./setup/from-xl.ts");
    const earlier = asideOf(file);
    const earlierName = earlier && (name ?? nameInFile(earlier));
    if (earlierName) return (client) => registeredAlready(client, earlierName);
    const { notes, config, ...domain } = await readXlDomain(file, { name, ...(type && { type }) });
    const params = {
      ...domain,
      name: name ?? domain.name,
      hypervisor: "xen",
      config: JSON.stringify(config),
    };
    const live = domain.runningAs === undefined ? [] : ["it runs on, without a reboot"];
    return (client) =>
      withoutXlFile(file, async (aside) => {
        const renamed =
          aside === undefined ? [] : [`its file is now ${aside}, so that xl does not boot a second guest`];
        const created = await callCreate(client, params, renamed);
        return createdText({ ...created, notes: [...live, ...notes, ...renamed, ...(created.notes ?? [])] });
      });
  };
  return { id: file, name: file, read };
}

async function registeredAlready(client: ControlClient, domain: string): Promise<Done> {
  const { id, name, state } = await client.call("show", { domain });
  const result: Created = { domain: id, name, state, wasRegistered: true };
  return { result, vm: { id, name }, text: `${printable(name)} is registered already\n` };
}

/** `remarks` are for a user who interrupts the command. */
export function callCreate(
  client: ControlClient,
  params: CreateParams,
  remarks: readonly string[] = [],
): Promise<Created> {
  const goesOn = `${params.name} is still being created: ${toType`sojourn show ${params.name}`} says when it runs`;
  return tellingWhatGoesOn(
    () => [goesOn, ...remarks].join("; "),
    () => client.call("create", params),
  );
}

export function createdText(result: Created): Done {
  const { domain: id, name, notes = [] } = result;
  const lines = [`created ${name} (${id})`, ...notes.map((note) => `  ${note}`)];
  return { result, vm: { id, name }, text: lines.map((line) => `${printable(line)}\n`).join("") };
}
