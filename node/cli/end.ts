/** `sojourn end`: ends anything that another command started, by running the matching command. */

import type { Command } from "commander";
import { type ApiOptions, addApiCommand } from "./command.ts";
import { UsageError } from "./output.ts";

type Ending = {
  /** The name to type after `sojourn end`, then its aliases, such as the command that starts the activity. */
  names: readonly string[];
  /** The arguments. Those in brackets may be left out. */
  usage: readonly string[];
  /** Returns the command line that ends this activity. */
  words(...given: string[]): string[];
};

const ENDINGS: readonly Ending[] = [
  { names: ["migration", "migrate"], usage: ["VM"], words: (domain) => ["cancel", "--", domain] },
  { names: ["bandwidth"], usage: ["VM"], words: (domain) => ["bandwidth", "--", domain, "unlimited"] },
  {
    names: ["replication", "protect"],
    usage: ["VM", "[HOST]"],
    words: (domain, host = "all") => ["protect", `--off=${host}`, "--", domain],
  },
  { names: ["backup", "backups"], usage: ["VM"], words: (domain) => ["backup", "--off", "--", domain] },
  { names: ["failover"], usage: ["VM"], words: (domain) => ["protect", "--no-failover", "--", domain] },
  {
    names: ["test-boots", "try"],
    usage: ["VM", "[HOST]"],
    words: (domain, host?) => ["try", "--off", ...(host === undefined ? [] : [`--on=${host}`]), "--", domain],
  },
  { names: ["drain"], usage: ["[HOST]"], words: (...host) => ["undrain", "--", ...host] },
  { names: ["maintain"], usage: [], words: () => ["maintain", "--end"] },
  { names: ["network"], usage: ["NAME"], words: (name) => ["network", "--", "remove", name] },
  { names: ["allow"], usage: ["HOST"], words: (host) => ["allow", "--withdraw", "--", host] },
  { names: ["invitation", "invite"], usage: ["ID"], words: (id) => ["invite", `--withdraw=${id}`] },
  { names: ["token"], usage: ["NAME"], words: (name) => ["token", "--", "remove", name] },
  { names: ["session", "ui"], usage: ["ID"], words: (id) => ["token", "--", "end", id] },
  { names: ["setup"], usage: [], words: () => ["setup", "--undo"] },
];

/** `run` runs another command line in this process. */
export function addEnd(program: Command, run: (words: readonly string[]) => Promise<void>): void {
  addApiCommand(program, "end", {
    summary: "end what another command began, such as replication; no replica is deleted",
    example: "sojourn end replication web beta",
  })
    .argument("<what>", ENDINGS.map(usageOf).join(", "))
    .argument("[names...]", "as listed above; without HOST, replication ends to all hosts")
    .action((what: string, names: string[], options: ApiOptions) => run(endingWords(what, names, options)));
}

/** Returns the command line that `sojourn end` stands for. Throws UsageError. */
export function endingWords(what: string, given: readonly string[], { address, json }: ApiOptions): string[] {
  const ending = ENDINGS.find(({ names }) => names.includes(what));
  if (ending === undefined) {
    const known = ENDINGS.map(({ names }) => names[0]).join(", ");
    throw new UsageError(
      `\`sojourn end\` does not know ${what}; it can end: ${known}. \`sojourn stop VM\` shuts a VM down`,
    );
  }
  const needed = ending.usage.filter((word) => !word.startsWith("[")).length;
  if (given.length < needed || given.length > ending.usage.length)
    throw new UsageError(`the arguments are: ${usageOf(ending)}`);
  const [command, ...rest] = ending.words(...given);
  const options = [...(address === undefined ? [] : [`--address=${address}`]), ...(json ? ["--json"] : [])];
  return [command!, ...options, ...rest];
}

function usageOf({ names, usage }: Ending): string {
  return [names[0], ...usage].join(" ");
}
