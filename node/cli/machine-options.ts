/** Reads the options that describe a VM's machine, for `create` and `set`. */

import { existsSync } from "node:fs";
import { InvalidArgumentError } from "commander";
import { type HandedJson, readHandedJson } from "../config/handed-json.ts";
import { typedPath } from "../config/typed-paths.ts";
import type { VbdRequest } from "../contract/api.ts";
import { pathMeant, readHandedText } from "../system/handed-text.ts";
import { parseSize } from "../system/sizes.ts";
import { sizeWithUnit } from "./arguments.ts";
import { UsageError } from "./output.ts";

const COPY = "copy:";

/**
 * Reads --disk. "root=4GiB": a new disk. "data=/srv/data.img" or "data=./data.img": this file, in place.
 * "data=copy:/srv/data.img": a new disk that starts as a copy of this file.
 */
export function vbdRequest(text: string): VbdRequest {
  const [, name, value] = /^\s*([^=]*[^=\s])\s*=\s*(.+)$/.exec(text) ?? [];
  if (name === undefined || value === undefined) {
    throw new InvalidArgumentError("It must be NAME=SIZE or NAME=PATH.");
  }
  if (value.startsWith(COPY)) return { name, image: typedPath(value.slice(COPY.length)) };
  if (value.includes("/")) return { name, path: typedPath(value) };
  if (parseSize(value) === undefined && existsSync(value)) {
    throw new InvalidArgumentError(`Give the file with its folder: ${name}=./${value}`);
  }
  return { name, sizeBytes: vbdSize(value) };
}

/** A disk size below this number needs a unit. The user probably means GiB or MiB, not bytes. */
const PLAUSIBLE_VBD_BYTES_MIN = 1 << 20;

function vbdSize(text: string): number {
  return sizeWithUnit(Number(text) < 1024 ? "GiB" : "MiB", { leastBytes: PLAUSIBLE_VBD_BYTES_MIN })(text);
}

/**
 * Reads the value of --config, which is JSON or the name of a file with JSON. Comments are allowed. Valid JSON is
 * passed on unchanged.
 */
export function settingsText(config: string): string {
  const inFile = config.trimStart().startsWith("{") ? undefined : fileText(config);
  const text = inFile ?? config;
  const what = inFile === undefined ? "--config" : `${config}, which --config names,`;
  let settings: HandedJson;
  try {
    settings = readHandedJson(text);
  } catch (cause) {
    throw new UsageError(`${what} is not JSON: ${(cause as Error).message}`, { cause });
  }
  const { value, repeated, lastOnly } = settings;
  const [twice] = repeated;
  if (twice !== undefined)
    throw new UsageError(
      `${what} has ${twice.path.join(".")} twice, in lines ${twice.lines.join(" and ")}: delete one of them`,
    );
  return lastOnly === undefined && isJson(text) ? text : JSON.stringify(value);
}

/** Returns the content of the file that --config names; undefined if the value is inline JSON. */
function fileText(config: string): string | undefined {
  // Inline JSON comes here too, and its colons are not those of an address.
  const path = pathMeant(config);
  try {
    return readHandedText(path);
  } catch (cause) {
    const { code, message } = cause as NodeJS.ErrnoException;
    if (config.trim() === "" || (code === "ENOENT" && config.includes("{"))) return undefined;
    const reasons: Record<string, string> = {
      ENOENT: `there is no file ${config.trim()}`,
      EISDIR: `${config} is a folder`,
    };
    const reason = reasons[code ?? ""] ?? `${config} cannot be read: ${message}`;
    throw new UsageError(`${reason}. --config takes JSON, or the name of a file with JSON`, { cause });
  }
}

function isJson(text: string): boolean {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}
