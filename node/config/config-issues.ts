/** Says what is wrong with the settings that the schema refuses, and what to write instead. */

import type { z } from "zod";
import { issueWords } from "../../protocol/issue-words.ts";
import { parseDuration } from "../system/durations.ts";
import { trimmed } from "../system/handed-text.ts";
import { settingMeant } from "../system/key-hints.ts";
import { valueAt } from "./config-flags.ts";

type Known = readonly (readonly string[])[];
type Issue = z.core.$ZodIssue;

/**
 * Returns one text for each mistake, beginning with the setting's path. `value` is the refused configuration, and
 * `known` has the paths of all settings.
 */
export function issueTexts(issue: Issue, { value, known }: { value: unknown; known: Known }): string[] {
  const path = issue.path.map(String);
  const where = path.join(".") || "configuration";
  if (issue.code !== "unrecognized_keys") {
    const meant = valueMeant(valueAt(value, path), { issue, path });
    return [`${where}: ${issueWords(issue)}${meant === undefined ? "" : `: ${meant}`}`];
  }
  return issue.keys.map((key) => {
    const meant = settingMeant(known, { section: path, key });
    const hint = meant === undefined ? "" : `: did you mean ${meant}?`;
    if (path.length > 0) return `${where}: there is no setting "${key}"${hint}`;
    return `${where}: there is no setting ${key}${hint}`;
  });
}

/** Returns what to write in place of a value of the wrong type, or undefined if it is not clear. */
function valueMeant(
  value: unknown,
  { issue, path }: { issue: Issue; path: readonly string[] },
): string | undefined {
  if (value === null) return "delete the line, and the default applies";
  if (issue.code === "too_big" && typeof value === "number" && Number(issue.maximum) <= 1 && value <= 100)
    return `write ${value / 100} for ${value} %`;
  if (issue.code !== "invalid_type") return undefined;
  const text = trimmed(String(value));
  if (issue.expected === "boolean") {
    if (/^(?:true|yes|on|1)$/i.test(text)) return "write true, without quotes";
    return /^(?:false|no|off|0)$/i.test(text) ? "write false, without quotes" : undefined;
  }
  if (issue.expected !== "number" || typeof value !== "string") return undefined;
  const number = numberMeant(text, path);
  return number === undefined ? undefined : `write ${number}, without quotes`;
}

/** Reads "30", "0,25", "25%", and for a setting that is a time "20s" and "5 min". */
function numberMeant(text: string, path: readonly string[]): number | undefined {
  const durationMs = parseDuration(text);
  if (durationMs !== undefined) {
    if (path.some((key) => key.endsWith("Ms"))) return durationMs;
    return path.some((key) => key.includes("Seconds")) ? durationMs / 1000 : undefined;
  }
  const [, digits, percent] = /^(-?\d+(?:[.,]\d+)?)\s*(%?)$/.exec(text) ?? [];
  if (digits === undefined) return undefined;
  return Number(digits.replace(",", ".")) / (percent === "%" ? 100 : 1);
}
