/** Builds error texts from a schema: which values a VM's setting allows, and what is wrong with a given value. */

import { z } from "zod";
import { issueWords } from "../../protocol/issue-words.ts";
import { settingMeant } from "../system/key-hints.ts";

type Json = z.core.JSONSchema.JSONSchema;

/** Lists the allowed values, such as `"tablet" or "mouse"` or `0 to 99`; undefined if the schema has no list. */
export function allowedValues(schema: z.ZodType): string | undefined {
  return wordsOf(jsonOf(schema));
}

/** Returns a sentence for each mistake that `schema` has found, beginning with the setting's path. */
export function mistakes(schema: z.ZodType, { issues }: z.ZodError): { path: PropertyKey[]; text: string }[] {
  const json = jsonOf(schema);
  return issues.map((issue) => {
    const { path, message } = issue;
    const inner = path.reduce<Json | undefined>(within, json);
    // Replace Zod's "Invalid …" and "Too …" messages, because they do not tell the user which values are allowed.
    const allowed = /^(?:Invalid|Too) /.test(message) ? inner && wordsOf(inner) : undefined;
    return {
      path,
      text: allowed === undefined ? issueWords(issue) + hintOf(issue, inner) : `must be ${allowed}`,
    };
  });
}

/** Returns a "did you mean" hint for an unknown setting. */
function hintOf(issue: z.core.$ZodIssue, section: Json | undefined): string {
  if (issue.code !== "unrecognized_keys") return "";
  const known = Object.keys(section?.properties ?? {}).map((name) => [name]);
  const meant = settingMeant(known, { section: [], key: issue.keys[0]! });
  return meant === undefined ? "" : `: did you mean ${meant}?`;
}

function jsonOf(schema: z.ZodType): Json {
  return z.toJSONSchema(schema, { io: "input", unrepresentable: "any" }) as Json;
}

function within(json: Json | undefined, key: PropertyKey): Json | undefined {
  const inner = typeof key === "number" ? json?.items : json?.properties?.[String(key)];
  return inner as Json | undefined;
}

function wordsOf({
  type,
  enum: some,
  const: only,
  anyOf,
  items,
  examples,
  minimum,
  maximum,
}: Json): string | undefined {
  if (anyOf !== undefined) return joined((anyOf as Json[]).map(wordsOf));
  if (only !== undefined) return JSON.stringify(only);
  // Do not list the empty string, which only means "no device".
  if (some !== undefined) return listed(some.filter((value) => value !== ""));
  if (Array.isArray(examples)) return `a text such as ${listed(examples)}`;
  if (type === "boolean") return "true or false";
  if (type === "integer" && minimum !== undefined) return `${minimum} to ${maximum}`;
  const example = type === "array" ? (items as Json).examples?.[0] : undefined;
  return example === undefined ? undefined : `a list such as [${JSON.stringify(example)}]`;
}

function listed(values: readonly unknown[]): string | undefined {
  return joined(values.map((value) => JSON.stringify(value)));
}

function joined(words: readonly (string | undefined)[]): string | undefined {
  const known = words.filter((word) => word !== undefined);
  return known.length < 2 ? known[0] : `${known.slice(0, -1).join(", ")} or ${known.at(-1)}`;
}
