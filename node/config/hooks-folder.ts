/**
 * Finds the hooks in the hooks folder, and files that look like misnamed hooks. A misnamed hook never runs: a misspelt
 * `pre-migrate` would fail to block a migration.
 */

import { constants } from "node:fs";
import { access, readdir, stat } from "node:fs/promises";
import { join } from "node:path";
import { toType } from "../../protocol/command-text.ts";
import { isSlip } from "../system/key-hints.ts";
import type { NodeConfig } from "./config.ts";
import { hostPaths } from "./host-paths.ts";
import type { SettingWarning } from "./setting-warnings.ts";

export const HOOKS = {
  "pre-migrate": "at the source, before anything is sent; a failure prevents the migration",
  "pre-freeze": "at the source, before the VM is frozen; the freeze waits for it",
  "post-resume": "at the destination, as soon as the VM runs there",
  "post-migrate": "at the source, once the VM needs nothing of it any more",
  failed: "at the source, when a migration ended before the handover: the VM runs on there",
} as const;
/** The hooks that are about no migration. `setup` does not list them, because that would outdate the README on every host. */
const HOST_HOOKS = ["maintain", "reboot", "notify", "post-backup"] as const;
export type HookName = keyof typeof HOOKS | (typeof HOST_HOOKS)[number];

const NAMES = [...Object.keys(HOOKS), ...HOST_HOOKS] as HookName[];

export function hooksFolder({ dataDir, hooks }: Pick<NodeConfig, "dataDir" | "hooks">): string {
  return hooks.folder ?? hostPaths(dataDir).hooks;
}

/** Names that people give to hooks by mistake. The patterns match a name reduced to its letters, in lower case. */
const MEANT: readonly (readonly [HookName, RegExp])[] = [
  ["pre-migrate", /^(?:pre|before)migrat/],
  ["pre-freeze", /^(?:pre|before)(?:freez|frozen|paus|suspend)/],
  ["post-resume", /^(?:post|after)(?:resum|start|unfreez)/],
  ["post-migrate", /^(?:post|after)migrat/],
  ["post-backup", /^(?:post|after)backup/],
  ["failed", /^(?:migrat(?:e|ion))?fail/],
  ["maintain", /^maint(?:ain|enance)/],
  ["notify", /^(?:notif|alert)/],
];

/** Files that have been set aside on purpose, and the README that `sojourn setup` writes. */
const ASIDE =
  /^(?:\.|README)|(?:~|[.-](?:bak|backup|old|orig|off|disabled|example|sample|save|dpkg-\w+|rpm\w+|ucf-\w+))$/i;

/** A file that is no hook. `meant`: the hook that it was probably meant to be. */
export type StrayFile = { name: string; meant: HookName | undefined };

/** Lists the files in the folder that never run as hooks. Skips those that match `ASIDE`. */
export async function strayFiles(folder: string): Promise<StrayFile[]> {
  // This is only for a hint.
  const names = await readdir(folder).catch((): string[] => []);
  return names
    .filter((name) => !NAMES.some((hook) => hook === name) && !ASIDE.test(name))
    .map((name) => ({ name, meant: hookMeant(name) }));
}

function hookMeant(name: string): HookName | undefined {
  const letters = (text: string): string => text.toLowerCase().replace(/[^a-z]/g, "");
  const found = MEANT.find(([, pattern]) => pattern.test(letters(name)));
  // If no pattern matches, look for a typing error, as in `pre-migrte.sh`.
  const bare = letters(name.replace(/\.\w+$/, ""));
  return found?.[0] ?? NAMES.find((hook) => isSlip(letters(hook), bare));
}

/** Returns what keeps this host's hooks from running, for `status` and `doctor`. */
export async function warningsOfHooks(
  config: Pick<NodeConfig, "dataDir" | "hooks">,
): Promise<SettingWarning[]> {
  const folder = hooksFolder(config);
  const found = await readdir(folder).catch((error: NodeJS.ErrnoException) => error);
  if (found instanceof Error) {
    // The default hooks folder is optional. Report only a folder that the settings name.
    if (config.hooks.folder === undefined) return [];
    const what = found.code === "ENOENT" ? "does not exist" : `cannot be read (${found.code})`;
    return [
      {
        found: `hooks.folder names ${folder}, which ${what}`,
        costs: "no hook runs, not even a pre-migrate check",
        remedy: "create the folder, or correct hooks.folder in config.json",
      },
    ];
  }
  const strays = (await strayFiles(folder)).flatMap(({ name, meant }): SettingWarning[] => {
    if (meant === undefined || found.includes(meant)) return [];
    return [
      {
        found: `${join(folder, name)} does not have the name of a hook`,
        costs: "it never runs",
        remedy: toType`mv ${join(folder, name)} ${join(folder, meant)}`,
      },
    ];
  });
  const hooks = NAMES.filter((hook) => found.includes(hook));
  return [...strays, ...(await Promise.all(hooks.map((hook) => warningOfHook(folder, hook)))).flat()];
}

/** Returns why a hook that exists cannot run; nothing if it can. */
export async function warningOfHook(folder: string, hook: HookName): Promise<SettingWarning[]> {
  const path = join(folder, hook);
  // After an error, `access` fails too, and the hook is named.
  const isFolder = (await stat(path).catch(() => undefined))?.isDirectory() ?? false;
  const canRun = await access(path, constants.X_OK).then(
    () => !isFolder,
    () => false,
  );
  if (canRun) return [];
  return [
    {
      found: `the hook ${path} ${isFolder ? "is a folder" : "cannot be executed"}`,
      costs: hook === "pre-migrate" ? "it prevents every migration" : "it fails each time",
      remedy: isFolder
        ? "put one executable file in its place, which runs the others"
        : `${toType`chmod +x ${path}`}, or delete it`,
    },
  ];
}
