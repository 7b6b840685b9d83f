/**
 * `sojourn start`, `stop`, `reboot`, `destroy` and `cancel`: each sends a request to the daemon and prints one line.
 */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { ApiErrorBody } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { mayRunTwiceText } from "../contract/start-words.ts";
import { type ApiOptions, addApiCommand, callAnywhere, printResult, withClient } from "./command.ts";
import { tellingWhatGoesOn } from "./interrupted.ts";
import { printable, UsageError } from "./output.ts";
import { labelOption, onlyName, type SelectOptions } from "./selection.ts";
import { type Done, forSeveral } from "./several.ts";

const VERBS = [
  {
    verb: "start",
    summary: "boot a VM",
    past: "started",
    goesOn: (domain: string) =>
      `${domain} is still being started: ${toType`sojourn show ${domain}`} says when it runs`,
  },
  {
    verb: "stop",
    summary: "shut a VM down: its guest finishes its writes first",
    past: "stopped",
    goesOn: stopGoesOn,
  },
  {
    verb: "destroy",
    summary: "end a VM at once, like a power cut; its disks stay, unless --purge removes them",
    past: "destroyed",
    goesOn: (domain: string) =>
      `${domain} is still being powered off: ${toType`sojourn show ${domain}`} says when it is off`,
  },
] as const;

function stopGoesOn(domain: string): string {
  const how = `${toType`sojourn show ${domain}`} says when it is off, ${toType`sojourn destroy ${domain}`} ends it at once`;
  return `${domain} is still being shut down, until its guest has finished: ${how}`;
}

type Verb = (typeof VERBS)[number];
type Started = { unheard?: readonly string[]; notes?: readonly string[] };
type DestroyOptions = ApiOptions & { purge?: boolean; onlyCopy?: boolean; on?: string };

async function purge(
  client: ControlClient,
  domain: string,
  { onlyCopy = false, ...options }: DestroyOptions,
): Promise<void> {
  printResult(
    options,
    await client.call("purge", { domain, onlyCopy }, { onHost: options.on }),
    ({ name, left, replicas, ownerName }) => {
      const lines = [
        ownerName === undefined
          ? `removed ${printable(name)} from this host for good`
          : printable(`removed this host's copy of ${name}; the VM is on ${ownerName}`),
        ...left.map((path) => `  left as it is: ${printable(path)}`),
        ...replicas.map((host) => `  ${printable(host)} keeps its replica`),
      ];
      return `${lines.join("\n")}\n`;
    },
  );
}

/** Many guests that boot or shut down at once would slow each other. */
const AT_ONCE = 4;

async function perform(client: ControlClient, { verb, past }: Verb, domain: string): Promise<Done> {
  const result: { name: string } & Started =
    verb === "destroy" ? await client.call(verb, { domain }) : await callAnywhere(client, verb, { domain });
  return { result, text: `${past} ${printable(result.name)}${risk(result)}\n` };
}

const OFF_ALREADY: Readonly<Record<string, string>> = {
  shutoff: "is off already",
  crashed: "is off already: it has crashed",
};

/** A VM that is off counts as stopped, so that the command can be repeated. */
function performUnlessOff(client: ControlClient, verb: Verb, domain: string): Promise<Done> {
  return perform(client, verb, domain).catch(async (error: Partial<ApiErrorBody>) => {
    const off = error.code === "DOMAIN_STATE" ? OFF_ALREADY[String(error.detail?.state)] : undefined;
    if (verb.verb !== "stop" || off === undefined) throw error;
    const { id, name, state } = await client.call("show", { domain });
    return { result: { domain: id, name, state, wasOff: true }, text: `${printable(name)} ${off}\n` };
  });
}

function performOne(verb: Verb, domain: string, options: ApiOptions): Promise<void> {
  return withClient(options, async (client) => {
    const { result, text } = await tellingWhatGoesOn(
      () => verb.goesOn(domain),
      () => performUnlessOff(client, verb, domain),
    );
    printResult(options, result, () => text);
  });
}

export function addLifecycle(program: Command): void {
  const [start, stop, destroy] = VERBS;
  const add = ({ verb, summary }: Verb): Command =>
    addApiCommand(program, verb, { summary, example: `sojourn ${verb} web` });
  for (const verb of [start, stop]) {
    const command = add(verb)
      .argument("[vm...]", "name or id")
      .addOption(labelOption())
      .action((names: string[], options: ApiOptions & SelectOptions) => {
        const only = onlyName(names, options);
        if (only !== undefined) return performOne(verb, only, options);
        return forSeveral(names, options, {
          past: verb.past,
          atOnce: AT_ONCE,
          run: (client, { id }) => performUnlessOff(client, verb, id),
          isDone: ({ state }) =>
            verb === stop ? OFF_ALREADY[state] : state === "running" ? "runs already" : undefined,
        });
      });
    // `xl` and `virsh` call this command `shutdown`.
    if (verb === stop) command.alias("shutdown");
  }
  add(destroy)
    .argument("<vm>", "name or id")
    .option(
      "--purge",
      "remove the VM from this host for good: its record, its logs, and the disks that Sojourn made for it",
    )
    .option("--only-copy", "with --purge: remove it even if no other host has a complete replica")
    .option("--on <host>", "with --purge: remove it from that host instead of this one")
    .action((domain: string, options: DestroyOptions) => {
      if (options.purge === true) return withClient(options, (client) => purge(client, domain, options));
      if (options.onlyCopy === true) throw new UsageError("--only-copy needs --purge");
      if (options.on !== undefined)
        throw new UsageError("--on needs --purge; without it, the VM is ended wherever it runs");
      return performOne(destroy, domain, options);
    });
  addReboot(program);
  addApiCommand(program, "cancel", {
    summary: "cancel a VM's migration, if the VM has not been handed over yet",
    example: "sojourn cancel web",
  })
    .argument("<vm>", "name or id")
    .action((domain: string, options: ApiOptions) =>
      withClient(options, async (client) => {
        const done = await callAnywhere(client, "cancel", { domain });
        printResult(
          options,
          done,
          () =>
            `cancelled the migration of ${printable(done.name)}: it stays on ${printable(done.hostName)}\n`,
        );
      }),
    );
}

function addReboot(program: Command): void {
  addApiCommand(program, "reboot", {
    summary: "shut a VM down and boot it again on the same host, with the disks' present sizes",
    example: "sojourn reboot web",
  })
    .alias("restart")
    .argument("<vm>", "name or id")
    .action((domain: string, options: ApiOptions) =>
      withClient(options, async (client) => {
        const { domain: id } = await tellingWhatGoesOn(
          () => `${stopGoesOn(domain)}. It is not booted again: ${toType`sojourn start ${domain}`} does that`,
          () => callAnywhere(client, "stop", { domain }),
        );
        const done = await tellingWhatGoesOn(
          () => VERBS[0].goesOn(domain),
          () => callAnywhere(client, "start", { domain: id }),
        );
        printResult(options, done, () => `rebooted ${printable(done.name)}${risk(done)}\n`);
      }),
    );
}

/**
 * Warns that some hosts do not answer and may run the VM, too. Only the user can find out whether they are off. Also
 * says that a disk may be an older one, or that failover is still off.
 */
function risk({ unheard = [], notes = [] }: Started): string {
  const noted = notes.map((note) => `; ${printable(note)}`).join("");
  if (unheard.length === 0) return noted;
  return `${noted}; ${mayRunTwiceText(unheard.map(printable))}`;
}
