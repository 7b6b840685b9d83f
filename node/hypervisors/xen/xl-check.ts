/** Runs the hosts' validation on an imported VM, and reports each problem with its line in xl's file. */

import { toType } from "../../../protocol/command-text.ts";
import { nameLike } from "../../../protocol/names.ts";
import { mistakes } from "../allowed-values.ts";
import { XenConfig } from "./config.ts";
import { isXenName, MEMORY_BYTES_MIN } from "./xl-config.ts";
import type { XlSetting } from "./xl-syntax.ts";

/** The line in the file, what is wrong with it, and what to do. */
export type XlImportProblem = { line: number; reason: string; remedy: string };

const MIB = 1 << 20;

/** Maps our setting names to xl's, where they differ. */
const XL_KEYS: Readonly<Record<string, readonly string[]>> = {
  cpus: ["vcpus"],
  initrd: ["ramdisk"],
  append: ["cmdline", "extra", "root"],
  tscMode: ["tsc_mode"],
  vifs: ["vif"],
  vdevs: ["disk"],
  readOnly: ["disk"],
  noDiscard: ["disk"],
  cdroms: ["disk"],
};

export function refusedByHosts(
  { config, memoryBytes }: { config: unknown; memoryBytes: number },
  settings: readonly XlSetting[],
): XlImportProblem[] {
  const { error } = XenConfig.safeParse(config);
  const problems = (error === undefined ? [] : mistakes(XenConfig, error)).map(({ path, text }) => {
    const [own = "", ...inner] = path.filter((part) => typeof part === "string");
    const [first = "", ...names] = own === "options" ? inner : [own, ...inner];
    const keys = XL_KEYS[first] ?? [first];
    const found = keys.map((name) => settings.find((each) => each.key === name));
    const { key, line } = found.find((setting) => setting !== undefined) ?? { key: first, line: 1 };
    return { line, reason: `${[key, ...names].join(": ")}: ${text}`, remedy: "correct it, or take it out" };
  });
  if (memoryBytes === 0 || memoryBytes >= MEMORY_BYTES_MIN) return problems;
  const line = settings.find(({ key }) => key === "memory")?.line ?? 1;
  const reason = `${memoryBytes / MIB} MiB of memory is too little`;
  return [...problems, { line, reason, remedy: `write ${MEMORY_BYTES_MIN / MIB} or more for "memory"` }];
}

/** Refuses a name that is unsafe in file names and command lines, although xl accepts it, and suggests another one. */
export function refusedName(name: string, { file, line }: { file: string; line: number }): XlImportProblem[] {
  if (name === "" || isXenName(name)) return [];
  const reason = `the name "${name}" is not allowed: use a letter, then letters, digits, ".", "_" and "-"`;
  return [{ line, reason, remedy: toType`sojourn create ${nameLike(name)} --from-xl ${file}` }];
}
