/** `sojourn doctor` for the completion scripts that earlier versions have printed, and that users have installed. */

import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import type { Finding } from "./finding.ts";

/** Where `sojourn completion --help` tells users to write the script, and where the package does. */
const FILES = ["etc/bash_completion.d/sojourn", "usr/share/bash-completion/completions/sojourn"];
/** Earlier scripts contain this text. It makes bash expand names that other hosts have chosen. */
const EXPANDS_NAMES = 'compgen -W "$(sojourn';

/** Reports old scripts in which pressing Tab can run a command hidden in another host's name. */
export async function examineCompletion(root = "/"): Promise<Finding[]> {
  const texts = await Promise.all(FILES.map((file) => readFile(join(root, file), "utf8").catch(() => "")));
  return FILES.filter((_, index) => texts[index]!.includes(EXPANDS_NAMES)).map((file) => {
    const path = join(root, file);
    return {
      what: "completion",
      state: "limited",
      found: `${path} is of an earlier version`,
      costs: "when you press Tab, bash runs commands that another host has put into its name",
      remedy: toType`sojourn completion bash > ${path}`,
    };
  });
}
