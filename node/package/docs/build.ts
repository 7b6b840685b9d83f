/**
 * `npm run docs`: writes `commands.md`, `configuration.md` and the manual page `sojourn.1` from the definitions of
 * the commands and the schema of the configuration.
 */

import { writeFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import type { Command, Option } from "commander";
import { z } from "zod";
import { buildProgram } from "../../cli/main.ts";
import { NodeConfigSchema } from "../../config/config.ts";
import { type ConfigOption, optionsOf } from "../../config/config-flags.ts";
import { defaultDataDir } from "../../config/socket-path.ts";
import { QemuConfig } from "../../hypervisors/qemu/config.ts";
import { GuestConfig } from "../../hypervisors/wasm/config.ts";
import { XenConfig } from "../../hypervisors/xen/config.ts";
import { explainedArguments, manualPage } from "./manual-page.ts";

const HEAD = "<!-- Written by `npm run docs`. -->";

export async function pages(): Promise<Record<"commands.md" | "configuration.md" | "sojourn.1", string>> {
  const program = await buildProgram();
  return {
    "commands.md": commandsPage(program),
    "configuration.md": configurationPage(),
    "sojourn.1": manualPage(program),
  };
}

function commandsPage({ commands }: Command): string {
  return `${HEAD}

# Commands

\`sojourn COMMAND --help\` prints the same, with an example. A domain or a host is given by its name or id. Commands that ask a daemon also take
\`--address SOCKET\` (instead of \`SOJOURN_ADDR\`, or the data folder's own socket) and \`--json\`. \`up\` takes every setting of
[configuration.md](configuration.md) as an option: \`migration.iterationsMax\` is \`--migration-iterations-max\`.

| command | for |
| --- | --- |
${commands.map((command) => `| [${command.name()}](#${command.name()}) | ${cell(command.description())} |`).join("\n")}

${commands.map(sectionOf).join("\n\n")}
`;
}

function sectionOf(command: Command): string {
  const options = command.options.filter(({ long }) => long !== "--address" && long !== "--json");
  const names = explainedArguments(command);
  const rows = [
    ...names.map(([name, text]) => `| \`${name}\` | ${cell(text)} |`),
    ...options.map((option) => `| \`${cell(option.flags)}\` | ${cell(textOf(option))} |`),
  ];
  const head = names.length === 0 ? "| option | |" : "| argument, option | |";
  return [
    `## ${command.name()}`,
    `\`${`sojourn ${command.name()} ${command.usage()}`.trim()}\``,
    `${capitalised(command.description())}.`,
    ...(rows.length === 0 ? [] : [[head, "| --- | --- |", ...rows].join("\n")]),
  ].join("\n\n");
}

function textOf({ description, defaultValue }: Option): string {
  if (defaultValue === undefined || defaultValue === false) return description;
  const value =
    defaultValue === defaultDataDir()
      ? "`SOJOURN_DATA`, `/var/lib/sojourn` or `~/.sojourn`"
      : `\`${defaultValue}\``;
  return `${description} (default: ${value})`;
}

function configurationPage(): string {
  const options = optionsOf(NodeConfigSchema);
  const rows = options.map(
    (option) => `| \`${option.path.join(".")}\` | ${cell(option.description)} | ${cell(defaultOf(option))} |`,
  );
  return `${HEAD}

# Configuration

\`sojourn init\` writes \`config.json\` in the data folder, with these explanations in it. A dot leads into a section:
\`{ "migration": { "iterationsMax": 30 } }\`. Sizes are written as 65536, 512k, 64MiB or 4GiB, and paths count from the data folder. Changes take effect at the daemon's
next start; \`sojourn status\` names settings that most likely do not say what you mean.

| setting | meaning | default, and why |
| --- | --- | --- |
${rows.join("\n")}

## Settings of a domain

\`sojourn create --config\` takes them as JSON, or from a file. They move with the domain, so each host checks them.

${Object.entries(DOMAIN_SETTINGS).map(domainSettings).join("\n\n")}
`;
}

/** The schemas of the settings in \`--config\`, for each kind of hypervisor. */
export const DOMAIN_SETTINGS = { qemu: QemuConfig, xen: XenConfig, wasm: GuestConfig } as const;

function domainSettings([kind, { shape }]: [string, z.ZodObject]): string {
  const rows = Object.entries(shape).map(([name, schema]) => {
    const { description = "", default: value } = z.toJSONSchema(schema as z.ZodType, { io: "input" });
    const shown = value === undefined ? "" : `\`${JSON.stringify(value)}\``;
    return `| \`${name}\` | ${cell(description)} | ${cell(shown)} |`;
  });
  return [`### ${kind}`, ["| setting | meaning | default |", "| --- | --- | --- |", ...rows].join("\n")].join(
    "\n\n",
  );
}

/**
 * Returns the text about a setting's default. The defaults of some settings depend on the machine and its user, so
 * for these the text has only the reason.
 */
function defaultOf({ path, defaultValue, reason = "" }: ConfigOption): string {
  if (defaultValue === undefined) return "";
  const isOfThisMachine = path.length === 1 && ["name", "dataDir"].includes(path[0]!);
  return isOfThisMachine ? reason : `\`${JSON.stringify(defaultValue)}\`: ${reason}`;
}

function cell(text: string): string {
  return text.replaceAll("|", "\\|");
}

function capitalised(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  for (const [name, text] of Object.entries(await pages()))
    writeFileSync(new URL(`../../../docs/reference/${name}`, import.meta.url), text);
}
