/** Schemas shared by several settings in `config.ts`. All of them ignore leading and trailing white space. */

import { z } from "zod";
import { pathMeant, trimmed } from "../system/handed-text.ts";
import { explainSize, parseSize, withoutPerSecond } from "../system/sizes.ts";

/** Texts for the user. `placeholder` names the flag's value in its help. */
type OptionMeta = { description: string; reason?: string; placeholder?: string };

/**
 * Adds texts for the user to a setting's schema. Call it last: Zod keeps these texts per schema, and a
 * wrapper such as `default()` does not inherit them.
 */
export function option<Schema extends z.ZodType>(schema: Schema, meta: OptionMeta): Schema {
  return schema.meta(meta) as Schema;
}

/** Trims a string setting before `schema` validates it. */
export function tidy<Schema extends z.ZodType>(schema: Schema): z.ZodPreprocess<Schema> {
  return z.preprocess((value) => (typeof value === "string" ? trimmed(value) : value), schema);
}

/** One of a few words, in any letter case. */
export function choice<const Word extends string>(...words: readonly Word[]) {
  const schema = z.enum(words, `must be ${words.join(" or ")}`);
  return z.preprocess((value) => (typeof value === "string" ? trimmed(value).toLowerCase() : value), schema);
}

export const Milliseconds = z
  .int()
  .min(1)
  .max(24 * 60 * 60_000);

/** A number of bytes, or a text such as 64MiB. */
export const Size = sizeFrom(1);

/** A size of at least `leastBytes` bytes. */
export function sizeFrom(leastBytes: 0 | 1): z.ZodType<number> {
  return z.unknown().transform((value, context) => {
    const sizeBytes = typeof value === "string" ? parseSize(trimmed(value)) : value;
    if (typeof sizeBytes === "number" && Number.isSafeInteger(sizeBytes) && sizeBytes >= leastBytes)
      return sizeBytes;
    const hint = typeof value === "string" ? explainSize(value) : undefined;
    const zero = leastBytes === 0 ? ", or 0" : "";
    const message = `must be a size such as 65536, 512k, 64MiB or 4GiB${zero}${hint === undefined ? "" : `: ${hint}`}`;
    context.addIssue({ code: "custom", message });
    return z.NEVER;
  });
}

/** A rate in bytes per second. `12MB/s` and `12MB` mean the same. */
export const Rate = z.preprocess(
  (value) => (typeof value === "string" ? withoutPerSecond(value) : value),
  Size,
);

/** A file or folder; `~` is the home of the daemon's user. */
export const Path = z.string().min(1).transform(pathMeant);

/** Several values, as a list or as one text with commas. The result is always a list. */
export const List = z.union([
  z.string().transform((text) => (text.trim() === "" ? [] : text.split(",").map((entry) => entry.trim()))),
  z.array(z.string()),
]);

/**
 * A list of values, given as an array or as one string; `none` is the empty list. Values contain no blanks. `begin`
 * matches the start of a value, so that semicolons and blanks also work as separators.
 */
export function words<Schema extends z.ZodType>(
  schema: Schema,
  { begin, none }: { begin: RegExp; none?: string },
): z.ZodPreprocess<Schema> {
  const between = new RegExp(`[\\s,;]+(?=${begin.source})`);
  const split = (text: string): string[] => trimmed(text).split(between);
  return z.preprocess((value) => {
    if (Array.isArray(value)) return value.flatMap((each) => (typeof each === "string" ? split(each) : each));
    // Do not split a text that begins with "[": it is a malformed JSON list, which the schema should refuse.
    if (typeof value !== "string" || value.startsWith("[")) return value;
    if (value.trim().toLowerCase() === none) return [];
    return value.replace(/,\s*$/, "").split(",").flatMap(split);
  }, schema);
}
