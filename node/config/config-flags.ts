/**
 * Makes command line flags and a reference text from the schema of the configuration. For example, the setting
 * `migration.iterationsMax` becomes the flag `--migration-iterations-max <number>`. A flag overrides the value in the
 * file, and the schema checks the result.
 */

import { resolve } from "node:path";
import { Option } from "commander";
import { z } from "zod";
import { isRecord } from "../system/json-object.ts";

/** One setting of the configuration, with the texts for its flag and for the reference. */
export type ConfigOption = {
  /** The keys that lead to the setting in the file, the outermost first. */
  readonly path: readonly string[];
  readonly kind: "boolean" | "number" | "text" | "json";
  /** The flag on the command line, such as `--migration-iterations-max <number>`. */
  readonly flag: string;
  readonly description: string;
  /** Undefined if the setting has no default. */
  readonly defaultValue: unknown;
  /** Why the setting has this default. */
  readonly reason: string | undefined;
};

/** Returns all settings in `schema`, in the same order. */
export function optionsOf(schema: z.ZodObject, path: readonly string[] = []): ConfigOption[] {
  return Object.entries(schema.shape).flatMap(([key, value]) => {
    const { inner, defaultValue } = unwrap(value as z.ZodType);
    const here = [...path, key];
    if (inner instanceof z.ZodObject) return optionsOf(inner, here);
    const { description = "", reason, placeholder } = metaOf(value as z.ZodType);
    const kind = placeholder === "json" ? placeholder : kindOf(inner);
    const argument = kind === "boolean" ? "" : ` <${placeholder ?? kind}>`;
    return [{ path: here, kind, flag: `--${flagName(here)}${argument}`, description, defaultValue, reason }];
  });
}

/**
 * Returns the flags for commander. They have no default values, because a default would override the value in the
 * file.
 */
export function flagsOf(schema: z.ZodObject): Option[] {
  return optionsOf(schema).map(({ flag, description, defaultValue }) => {
    const note = defaultValue === undefined ? "" : ` (default: ${JSON.stringify(defaultValue)})`;
    return new Option(flag, `${description}${note}`);
  });
}

/**
 * Returns a copy of `base` (the configuration file's content), overridden by `flags` (commander's `opts()`). An invalid
 * number or invalid JSON stays a string, which the schema then rejects.
 */
export function applyFlags(
  schema: z.ZodObject,
  base: unknown,
  flags: Readonly<Record<string, unknown>>,
): unknown {
  const said = optionsOf(schema).flatMap((option) => {
    const value = flags[new Option(option.flag).attributeName()];
    return value === undefined ? [] : [{ path: option.path, value: flagValue(option, value) }];
  });
  if (said.length === 0) return base ?? {};
  if (base !== undefined && !isRecord(base)) return base;
  const result: Record<string, unknown> = structuredClone(base ?? {});
  for (const { path, value } of said) setAt(result, path, value);
  return result;
}

/**
 * Makes the text of `sojourn init --reference`: each setting's meaning, its default and the reason for the default.
 */
export function configReference(schema: z.ZodObject): string {
  return optionsOf(schema)
    .map(({ path, description, defaultValue, reason }) => {
      const lines = [path.join("."), `    ${description}`];
      if (defaultValue !== undefined) lines.push(`    default ${JSON.stringify(defaultValue)}: ${reason}`);
      return `${lines.join("\n")}\n`;
    })
    .join("\n");
}

function unwrap(schema: z.ZodType): { inner: z.ZodType; defaultValue: unknown } {
  if (schema instanceof z.ZodDefault || schema instanceof z.ZodPrefault) {
    const { inner } = unwrap(schema.def.innerType as z.ZodType);
    return { inner, defaultValue: schema.def.defaultValue };
  }
  if (schema instanceof z.ZodOptional || schema instanceof z.ZodExactOptional) {
    return unwrap(schema.def.innerType as z.ZodType);
  }
  return { inner: schema, defaultValue: undefined };
}

function kindOf(schema: z.ZodType): ConfigOption["kind"] {
  if (schema instanceof z.ZodBoolean) return "boolean";
  if (schema instanceof z.ZodNumber) return "number";
  if (schema instanceof z.ZodArray) return "json";
  return "text";
}

function metaOf(schema: z.ZodType): { description?: string; reason?: string; placeholder?: string } {
  return (schema.meta() ?? {}) as { description?: string; reason?: string; placeholder?: string };
}

function flagName(path: readonly string[]): string {
  return path.map((key) => key.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)).join("-");
}

function flagValue({ kind, flag }: Pick<ConfigOption, "kind" | "flag">, value: unknown): unknown {
  if (typeof value !== "string") return value;
  // Resolve a path against the working directory, but not a bare command name such as qemu-system-x86_64.
  const isPath = flag.endsWith(" <folder>") || (flag.endsWith(" <path>") && value.includes("/"));
  if (isPath && !value.startsWith("~")) return resolve(value);
  if (kind === "number") return value.trim() === "" || Number.isNaN(Number(value)) ? value : Number(value);
  if (kind !== "json") return value;
  try {
    return JSON.parse(value);
  } catch {
    return value;
  }
}

/** Returns the setting at `path`; undefined if it is not set. */
export function valueAt(settings: unknown, path: readonly string[]): unknown {
  return path.reduce((inner, key) => (inner as Record<string, unknown> | null | undefined)?.[key], settings);
}

function setAt(target: Record<string, unknown>, path: readonly string[], value: unknown): void {
  const [key = "", ...rest] = path;
  if (rest.length === 0) {
    target[key] = value;
    return;
  }
  const child = (target[key] ??= {});
  // If the file has a plain value where a section belongs, change nothing: the schema refuses the file.
  if (isRecord(child)) setAt(child, rest, value);
}
