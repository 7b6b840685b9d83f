/**
 * `npm run docs`: writes `commands.md`, `configuration.md`, `errors.md` and the manual page `sojourn.1` from the
 * definitions of the commands and errors, and the schema of the configuration.
 */

import { writeFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import type { Command, Option } from "commander";
import { z } from "zod";
import { ownOptions } from "../../cli/command.ts";
import { buildProgram } from "../../cli/main.ts";
import { GROUPS } from "../../cli/overview.ts";
import { NodeConfigSchema } from "../../config/config.ts";
import { type ConfigOption, optionsOf } from "../../config/config-flags.ts";
import { defaultDataDir } from "../../config/socket-path.ts";
import { CONTROL_MEANINGS } from "../../errors/control-errors.ts";
import { EXIT_CODES } from "../../errors/error-entry.ts";
import { NODE_ERRORS } from "../../errors/errors.ts";
import { QemuConfig } from "../../hypervisors/qemu/config.ts";
import { XenConfig } from "../../hypervisors/xen/config.ts";
import { GuestConfig } from "../../test-guest/config.ts";
import { explainedArguments, manualPage } from "./manual-page.ts";
import { wrapped } from "./wrap.ts";

const HEAD = "<!-- Written by `npm run docs`. -->";

export async function pages(): Promise<
  Record<"commands.md" | "configuration.md" | "errors.md" | "sojourn.1", string>
> {
  const program = await buildProgram();
  return {
    "commands.md": commandsPage(program),
    "configuration.md": configurationPage(),
    "errors.md": errorsPage(),
    "sojourn.1": manualPage(program),
  };
}

function commandsPage({ commands }: Command): string {
  const overview = GROUPS.map(({ title, commands: lines }) => {
    const rows = Object.entries(lines).map(([name, text]) => {
      const hasSection = commands.some((command) => command.name() === name);
      return `| ${hasSection ? `[${name}](#${name})` : name} | ${text} |`;
    });
    return [`| ${title} | |`, "| --- | --- |", ...rows].join("\n");
  });
  const groups = GROUPS.flatMap(({ title, commands: lines }) => [
    `## ${title}`,
    ...Object.keys(lines).flatMap((name) =>
      commands.filter((command) => command.name() === name).map(sectionOf),
    ),
  ]);
  return page("Commands", [
    wrapped(
      "`sojourn COMMAND --help` prints the same, with an example. Name a VM or a host by its name or id.",
    ),
    wrapped(
      "Commands that ask a daemon also take `--json`, and `--address SOCKET` instead of `SOJOURN_ADDR` or the " +
        "data folder's own socket. `up` takes every [setting](configuration.md) as an option: " +
        "`migration.iterationsMax` is `--migration-iterations-max`.",
    ),
    ...overview,
    ...groups,
  ]);
}

function sectionOf(command: Command): string {
  const options = ownOptions(command);
  const items = [
    ...explainedArguments(command).map(([name, text]) => item(name, text)),
    ...options.map((option) => item(option.flags, textOf(option))),
  ];
  return [
    `### ${command.name()}`,
    `\`${`sojourn ${command.name()} ${command.usage()}`.trim()}\``,
    wrapped(`${capitalised(command.description())}.`),
    ...(items.length === 0 ? [] : [items.join("\n")]),
  ].join("\n\n");
}

function textOf({ description, defaultValue }: Option): string {
  if (defaultValue === undefined || defaultValue === false) return description;
  const value =
    defaultValue === defaultDataDir()
      ? "`SOJOURN_DATA`, the service's, `/var/lib/sojourn` or `~/.sojourn`"
      : `\`${defaultValue}\``;
  return `${description} (default: ${value})`;
}

function configurationPage(): string {
  const sections = Map.groupBy(optionsOf(NodeConfigSchema), ({ path }) =>
    path.length > 1 ? path[0]! : "General",
  );
  return page("Configuration", [
    wrapped(
      "`sojourn init` writes `config.json` in the data folder, with these explanations in it. A dot leads into a " +
        'section: `{ "migration": { "iterationsMax": 30 } }`. Write sizes as 65536, 512k, 64MiB or 4GiB. Paths are ' +
        "relative to the data folder. In keys, `domain` is a VM, and `vbd` is a disk.",
    ),
    wrapped(
      "Changes take effect at the daemon's next start. `sojourn status` names settings that are probably mistakes.",
    ),
    "## Settings of a host",
    ...[...sections].flatMap(([name, options]) => [
      name === "General" ? "### General" : `### Section \`${name}\``,
      options.map((option) => item(option.path.join("."), option.description, defaultOf(option))).join("\n"),
    ]),
    "## Settings of a VM",
    wrapped(
      "`sojourn create --config` takes them as JSON, or from a file. They move with the VM, so each host checks them.",
    ),
    ...Object.entries(DOMAIN_SETTINGS).map(domainSettings),
  ]);
}

/** The schemas of the settings in \`--config\`, for each kind of hypervisor. */
export const DOMAIN_SETTINGS = { qemu: QemuConfig, xen: XenConfig, wasm: GuestConfig } as const;

function domainSettings([kind, { shape }]: [string, z.ZodObject]): string {
  const items = Object.entries(shape).map(([name, schema]) => {
    const { description = "", default: value } = z.toJSONSchema(schema as z.ZodType, { io: "input" });
    return item(name, description, value === undefined ? undefined : `\`${JSON.stringify(value)}\``);
  });
  return `### ${kind}\n\n${items.join("\n")}`;
}

/**
 * Returns the text about a setting's default. The defaults of some settings depend on the machine and its user, so
 * for these the text has only the reason.
 */
function defaultOf({ path, defaultValue, reason = "" }: ConfigOption): string | undefined {
  if (defaultValue === undefined) return undefined;
  const isOfThisMachine = path.length === 1 && ["name", "dataDir"].includes(path[0]!);
  return isOfThisMachine ? reason : `\`${JSON.stringify(defaultValue)}\` (${reason})`;
}

function errorsPage(): string {
  const errors = Object.entries(NODE_ERRORS).map(([code, { meaning, exitCode }]) =>
    item(code, exitCode === 1 ? meaning : `${meaning} Exit code ${exitCode}.`),
  );
  const itemsOf = (meanings: Readonly<Record<string, string>>): string =>
    Object.entries(meanings)
      .map(([code, meaning]) => item(code, meaning))
      .join("\n");
  return page("Error codes", [
    wrapped(
      "A command that fails prints a message, a code, and mostly a remedy. With `--json` they are `error.message`, " +
        "`error.code` and `error.remedy`, on stderr. Let scripts look at the code: messages may change.",
    ),
    "## Exit codes",
    itemsOf(EXIT_CODES),
    "## Errors of commands",
    "The exit code is 1, unless an entry names another.",
    errors.sort().join("\n"),
    "## Errors of the daemon's socket",
    itemsOf(CONTROL_MEANINGS),
  ]);
}

function page(title: string, blocks: readonly string[]): string {
  return `${[HEAD, `# ${title}`, ...blocks].join("\n\n")}\n`;
}

/** Returns the list item of an option or a setting. */
function item(name: string, meaning: string, byDefault?: string): string {
  return wrapped(`\`${name}\`: ${meaning}${byDefault === undefined ? "" : `. Default: ${byDefault}`}`, "- ");
}

function capitalised(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  for (const [name, text] of Object.entries(await pages()))
    writeFileSync(new URL(`../../../docs/reference/${name}`, import.meta.url), text);
}
