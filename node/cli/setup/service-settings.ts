/**
 * Reads `/etc/default/sojourn`, which configures what happens to the VMs when the host shuts down and boots. Finds
 * lines that will not have their intended effect.
 */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { optionsMeant, readWords } from "./drain-options.ts";
import { parseEnvironmentFile, wordsOf } from "./environment-file.ts";
import { SETTINGS_FILE } from "./systemd.ts";

/** The variables that the unit `sojourn-domains` uses, and the commands that get their values as options. */
const COMMANDS = { DRAIN_OPTIONS: "drain", UNDRAIN_OPTIONS: "undrain" } as const;
type Setting = keyof typeof COMMANDS;

/** Invisible or blank-looking characters that systemd does not treat as white space. */
const INVISIBLE = /[\u00A0\u00AD\u2000-\u200F\u202F\u2060\uFEFF]/;

/** A line that will not have its intended effect. `setting` is absent if the line is not about the VMs. */
export type Slip = { line: number; text: string; setting?: Setting; reason: string; remedy: string };

export type ServiceSettings = {
  /** Whether this host moves its VMs away before it shuts down. */
  moves: boolean;
  slips: readonly Slip[];
};

export async function readServiceSettings(root: string): Promise<ServiceSettings> {
  const file = join(root, SETTINGS_FILE);
  let text: string;
  try {
    text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(readFileSync(file));
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "ENOENT") return { moves: false, slips: [] };
    const reason = "it is not a file in UTF-8, and systemd reads none of its lines";
    return { moves: false, slips: [{ line: 1, text: "", reason, remedy: `save ${SETTINGS_FILE} as UTF-8` }] };
  }
  const { set, ignored } = parseEnvironmentFile(text);
  const slips: Slip[] = [];
  let moves = false;
  for (const { line, text: whole } of ignored) {
    const [, name = "", value = ""] = /^\W*(?:export\s+)?([\w-]*)\s*[:=]?\s*(.*)$/.exec(whole) ?? [];
    const setting = settingMeantBy(name);
    const remedy = setting === undefined ? `write ${name}=VALUE` : await remedyFor(setting, value);
    const reason = `systemd ignores it${INVISIBLE.test(whole) ? ": it has an invisible character" : ""}`;
    slips.push({ line, text: whole.trim(), ...(setting && { setting }), reason, remedy });
  }
  for (const { line, name, value } of set) {
    const setting = settingMeantBy(name);
    if (setting === undefined) continue;
    const usage = await usageOf(setting, wordsOf(value));
    if (name === "DRAIN_OPTIONS") moves = usage?.moves === true;
    if (name === setting && usage !== undefined) continue;
    const reason =
      name === setting
        ? `${toType`sojourn ${COMMANDS[setting]}`} gets \`${wordsOf(value).join(" ")}\`${INVISIBLE.test(value) ? ", with an invisible character," : ""} and cannot use it`
        : `Sojourn has no setting ${name}`;
    const whole = text.split(/\r\n|\r|\n/)[line - 1]!.trim();
    slips.push({ line, text: whole, setting, reason, remedy: await remedyFor(setting, value) });
  }
  return { moves, slips: slips.toSorted((one, other) => one.line - other.line) };
}

function settingMeantBy(name: string): Setting | undefined {
  if (/undrain/i.test(name)) return "UNDRAIN_OPTIONS";
  return /drain/i.test(name) ? "DRAIN_OPTIONS" : undefined;
}

/** Proposes a line for what the administrator probably meant. */
async function remedyFor(setting: Setting, value: string): Promise<string> {
  const options = optionsMeant(value);
  const isUsable = (await usageOf(setting, options.split(" "))) !== undefined;
  const comment = value.includes("#") ? ", and the comment on a line of its own" : "";
  if (isUsable) return `write ${setting}="${options}"${comment}`;
  return `${toType`sojourn ${COMMANDS[setting]} --help`} shows the options`;
}

/** Parses the options with the command's own parser. Returns undefined if they are invalid. */
async function usageOf(setting: Setting, words: readonly string[]): Promise<{ moves: boolean } | undefined> {
  const { host, options } = (await readWords([COMMANDS[setting], ...words]).catch(() => undefined)) ?? {};
  const { to, nearest = false } = options ?? {};
  // A host name without `--to` is wrong here: it names the host to drain, not the destination.
  if (options === undefined || host !== undefined || (to !== undefined && nearest)) return undefined;
  return { moves: to !== undefined || nearest };
}
