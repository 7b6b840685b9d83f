/** Reads `config.json`, which people write. */

import { existsSync } from "node:fs";
import { readdir } from "node:fs/promises";
import { dirname, join, resolve } from "node:path";
import { toType } from "../../protocol/command-text.ts";
import { messageOf } from "../../protocol/errors.ts";
import { NodeError } from "../errors/errors.ts";
import { readHandedText } from "../system/handed-text.ts";
import { type NodeConfig, NodeConfigSchema, parseConfig } from "./config.ts";
import { applyFlags } from "./config-flags.ts";
import { configFile } from "./data-folder.ts";
import { type HandedJson, readHandedJson } from "./handed-json.ts";
import { type SettingWarning, warningsOf } from "./setting-warnings.ts";

export type LoadedConfig = {
  config: NodeConfig;
  /** Settings that most likely do not say what the user means. */
  warnings: readonly SettingWarning[];
  /** False if there is no file, so that all settings have their defaults. */
  hasFile: boolean;
};

/**
 * Reads the configuration in the data folder. `flags` override it. Throws CONFIG_INVALID.
 *
 * `dataDir` always wins over a data folder that the file names.
 */
export async function loadConfig(
  dataDir: string,
  flags: Readonly<Record<string, unknown>> = {},
): Promise<LoadedConfig> {
  const file = configFile(dataDir);
  const handed = await readHanded(file);
  const { repeated = [], lastOnly } = handed ?? {};
  const parse = (said: unknown): NodeConfig =>
    placed(parseConfig(applyFlags(NodeConfigSchema, said, { ...flags, dataDir }), file));
  const warnings: SettingWarning[] = [];
  let value = handed?.value;
  let config: NodeConfig;
  try {
    config = parse(value);
  } catch (error) {
    if (lastOnly === undefined) throw error;
    // If a section appears twice, retry with only the last one. Released versions ignored the first.
    value = lastOnly;
    config = parse(value);
    warnings.push({
      found: `a section appears twice in config.json, and the first one has a mistake: ${messageOf(error)}`,
      costs: "only the last one counts",
      remedy: "merge the two sections into one",
    });
  }
  const { dataDir: _named, ...others } = flags;
  const settings = { value: applyFlags(NodeConfigSchema, value, others), config, schema: NodeConfigSchema };
  if (handed === undefined) warnings.push(...(await warningOfName(file)));
  return {
    config,
    warnings: [...warnings, ...warningsOf(settings, repeated)],
    hasFile: handed !== undefined,
  };
}

/** Called if there is no `config.json`. Looks for a file with a similar name, such as `config.json.txt`. */
async function warningOfName(file: string): Promise<SettingWarning[]> {
  // This is only for a hint.
  const names = await readdir(dirname(file)).catch((): string[] => []);
  const found = names.find((name) => /^config(?:uration)?(?:\.jsonc?)?(?:\.txt)?$/i.test(name.trim()));
  if (found === undefined) return [];
  const path = join(dirname(file), found);
  return [
    {
      found: `${path} is ignored, because only config.json is read`,
      costs: "all settings have their defaults",
      remedy: toType`mv ${path} ${file}`,
    },
  ];
}

/** Returns the content of the file; undefined if there is none. Throws CONFIG_INVALID. */
export async function readConfigFile(file: string): Promise<unknown> {
  return (await readHanded(file))?.value;
}

async function readHanded(file: string): Promise<HandedJson | undefined> {
  try {
    return readHandedJson(readHandedText(file));
  } catch (cause) {
    if (cause instanceof Error && "code" in cause && cause.code === "ENOENT") return undefined;
    const reason = messageOf(cause);
    throw new NodeError("CONFIG_INVALID", { source: file, issues: [reason] }, { cause });
  }
}

/**
 * Resolves relative paths against the data folder. If a file exists only in the daemon's working directory, uses that
 * one, as released versions did.
 */
function placed(config: NodeConfig): NodeConfig {
  const { dataDir, hooks, http, migration, qemu, xen } = config;
  const place = (path: string): string => {
    const [ours, released] = [resolve(dataDir, path), resolve(path)];
    return existsSync(released) && !existsSync(ours) ? released : ours;
  };
  const { tls } = http;
  const { templates } = migration;
  return {
    ...config,
    hooks: { ...hooks, ...(hooks.folder && { folder: place(hooks.folder) }) },
    http: {
      ...http,
      ...(tls && { tls: { certificate: place(tls.certificate), key: place(tls.key) } }),
    },
    migration: { ...migration, ...(templates && { templates: templates.map(place) }) },
    qemu: { ...qemu, ...(qemu.kernelFolder && { kernelFolder: place(qemu.kernelFolder) }) },
    xen: { ...xen, ...(xen.kernelFolder && { kernelFolder: place(xen.kernelFolder) }) },
  };
}
