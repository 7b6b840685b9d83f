/** Finds QEMU's own program that connects a tap interface to a bridge, and explains its refusals. */

import { existsSync, realpathSync } from "node:fs";
import { delimiter, dirname, join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";

/** Distributions install the program beside QEMU or in one of these folders. */
export const HELPER = "qemu-bridge-helper";
const HELPER_FOLDERS = ["/usr/lib/qemu", "/usr/libexec", "/usr/local/libexec"];

/** The path of QEMU's helper for bridges; undefined if it is in none of the usual places. */
export function bridgeHelper(executable: string): string | undefined {
  const places = executable.includes("/")
    ? [executable]
    : (process.env.PATH ?? "").split(delimiter).map((folder) => join(folder, executable));
  const qemu = places.find((path) => existsSync(path));
  const prefix = qemu === undefined ? [] : [dirname(dirname(realpathSync(qemu)))];
  const beside = prefix.flatMap((path) => [join(path, "lib", "qemu"), join(path, "libexec")]);
  return [...beside, ...HELPER_FOLDERS]
    .map((folder) => join(folder, HELPER))
    .find((path) => existsSync(path));
}

/**
 * Explains why the bridge helper gave no access to a bridge; undefined if it failed for another reason. `said`: the output
 * of the helper, or of the QEMU that started it. `bridge`: if left out, it is taken from QEMU's output.
 */
export function bridgeTrouble(
  said: string,
  bridge = /-netdev bridge,br=([^,]+)/.exec(said)?.[1] ?? "",
): string | undefined {
  if (/No such device/.test(said) && /bridge/.test(said)) return `there is no bridge ${bridge} on this host`;
  if (!/\bacl file\b/.test(said)) return undefined;
  const [, path = "/etc/qemu/bridge.conf"] = /acl file `([^']+)'/.exec(said) ?? [];
  return `${path} on this host does not allow the bridge ${bridge}; ${toType`echo allow ${bridge} >> ${path}`} allows it`;
}
