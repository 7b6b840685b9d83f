/**
 * `sojourn completion`: prints a script that completes commands and options in bash, zsh or fish. The script is made
 * from the definitions of the commands. It asks the daemon for names of VMs and hosts only when the user needs one.
 */

import { type Command, InvalidArgumentError } from "commander";
import { addCommand } from "./command.ts";

const SHELLS = ["bash", "zsh", "fish"] as const;
type Shell = (typeof SHELLS)[number];

type Entry = {
  /** The command's name, then its aliases. */
  names: readonly string[];
  summary: string;
  options: readonly string[];
  argument: "vm" | "host" | "none";
};

export function addCompletion(program: Command): void {
  addCommand(program, "completion", {
    summary: "print a script that completes commands, VMs and hosts in your shell",
    example: "sojourn completion bash > /etc/bash_completion.d/sojourn",
  })
    .argument("<shell>", SHELLS.join(", "), shellOf)
    .action((shell: Shell) => {
      process.stdout.write(completionScript(program, shell));
    });
}

function shellOf(text: string): Shell {
  const found = SHELLS.find((shell) => shell === text);
  if (found === undefined) throw new InvalidArgumentError(`It must be ${SHELLS.join(", ")}.`);
  return found;
}

export function completionScript(program: Command, shell: Shell): string {
  const entries = program.commands.map(entryOf);
  if (shell === "fish") return fishScript(entries);
  return shell === "bash" ? bashScript(entries) : zshScript(entries);
}

function entryOf(command: Command): Entry {
  const [argument] = command.registeredArguments.map((each) => each.name());
  return {
    names: [command.name(), ...command.aliases()],
    summary: command.description(),
    options: [
      ...command.options.flatMap(({ long, hidden }) => (long == null || hidden ? [] : [long])),
      "--help",
    ],
    argument: argument === "vm" || argument === "host" ? argument : "none",
  };
}

/** The command whose second argument is a host: `migrate VM HOST`. */
const WITH_HOST = "migrate";

/** Returns a shell pattern for `COMMAND:POSITION`. It matches the commands with this kind of first argument. */
function taking(entries: readonly Entry[], argument: Entry["argument"]): string {
  return entries
    .filter((entry) => entry.argument === argument)
    .flatMap(({ names }) => names.map((name) => `${name}:*`))
    .join("|");
}

/** Returns a branch of `case` for each command, which passes the command's options to `offer`. */
function optionBranches(entries: readonly Entry[], offer: string): string {
  return entries
    .map(({ names, options }) => `      ${names.join("|")}) ${offer} ${options.join(" ")} ;;`)
    .join("\n");
}

/**
 * A bash and zsh function that collects the names from `sojourn list` or `sojourn hosts`. These names come from other
 * hosts, so it skips any name with special shell characters.
 */
const COLLECT = `_sojourn_names() {
  local name
  names=()
  while IFS= read -r name; do
    case $name in
      "" | [!0-9[:alpha:]]* | *[!0-9[:alpha:]._-]*) ;;
      *) names+=("$name") ;;
    esac
  done <<< "$(sojourn "$1" --quiet 2>/dev/null)"
}`;

function bashScript(entries: readonly Entry[]): string {
  return `# Completes sojourn's commands in bash.
${COLLECT}
_sojourn_offer() {
  local each
  for each in "$@"; do
    if [[ $each == "$word"* ]]; then COMPREPLY+=("$each"); fi
  done
}
_sojourn() {
  local word="\${COMP_WORDS[COMP_CWORD]}" command="\${COMP_WORDS[1]}" names
  COMPREPLY=()
  if [ "$COMP_CWORD" -eq 1 ]; then
    _sojourn_offer ${entries.map(({ names: [name] }) => name).join(" ")}
    return
  fi
  if [ "\${word:0:1}" = "-" ]; then
    case "$command" in
${optionBranches(entries, "_sojourn_offer")}
    esac
    return
  fi
  case "$command:$COMP_CWORD" in
    ${WITH_HOST}:3|${taking(entries, "host")}) _sojourn_names hosts; _sojourn_offer "\${names[@]}" ;;
    ${taking(entries, "vm")}) _sojourn_names list; _sojourn_offer "\${names[@]}" ;;
    # Files: bash itself completes them, and puts them into quotes.
    *) compopt -o default 2>/dev/null ;;
  esac
}
complete -F _sojourn sojourn
`;
}

function zshScript(entries: readonly Entry[]): string {
  return `#compdef sojourn
# Completes sojourn's commands in zsh.
${COLLECT}
_sojourn() {
  local command=$words[2]
  local -a names
  if (( CURRENT == 2 )); then
    compadd -- ${entries.map(({ names: [name] }) => name).join(" ")}
    return
  fi
  if [[ $words[CURRENT] == -* ]]; then
    case $command in
${optionBranches(entries, "compadd --")}
    esac
    return
  fi
  case $command:$CURRENT in
    ${WITH_HOST}:4|${taking(entries, "host")}) _sojourn_names hosts; compadd -a names ;;
    ${taking(entries, "vm")}) _sojourn_names list; compadd -a names ;;
    *) _files ;;
  esac
}
# In a folder of $fpath, zsh runs this file at the first completion. Otherwise it was sourced.
if [[ $funcstack[1] == _sojourn ]]; then _sojourn "$@"; else compdef _sojourn sojourn; fi
`;
}

function fishScript(entries: readonly Entry[]): string {
  const lines = entries.flatMap(({ names, summary, options, argument }) => {
    const inCommand = `-n '__fish_seen_subcommand_from ${names.join(" ")}'`;
    const source = { vm: "list", host: "hosts", none: undefined }[argument];
    return [
      `complete -c sojourn -n __fish_use_subcommand -a ${names[0]} -d ${quoted(summary)}`,
      ...options.map((option) => `complete -c sojourn ${inCommand} -l ${option.slice(2)}`),
      ...(source === undefined
        ? []
        : [`complete -c sojourn ${inCommand} -f -a '(__sojourn_names ${source})'`]),
    ];
  });
  const hosts = `complete -c sojourn -n '__fish_seen_subcommand_from ${WITH_HOST}' -f -a '(__sojourn_names hosts)'`;
  return `# Completes sojourn's commands in fish.
# Other hosts have chosen these names, so those are left out that a shell would not read as a plain word.
function __sojourn_names
    sojourn $argv --quiet 2>/dev/null | string match -r '^[\\p{L}\\p{N}][\\p{L}\\p{M}\\p{N}._-]*$'
end
${lines.join("\n")}
${hosts}
`;
}

/** Puts a word into single quotes, in the way that fish reads it. */
function quoted(text: string): string {
  return `'${text.replaceAll("\\", "\\\\").replaceAll("'", "\\'")}'`;
}
