/**
 * Explains in the command line's words why the daemon has refused a request. Each method's schema has the limits of
 * its values, so the options need not repeat them.
 */

import { issueWords, type SchemaIssue } from "../../protocol/issue-words.ts";
import type { ApiMethod } from "../contract/api.ts";
import { METHODS } from "../contract/methods.ts";
import { NodeError } from "../errors/errors.ts";
import { formatDuration } from "../system/durations.ts";
import { formatSize } from "../system/sizes.ts";

/** Parameters' names for users, by `METHOD.PATH` or by a path's end. Any other parameter is named like its option. */
const NAMES: Readonly<Record<string, string>> = {
  "create.name": "the VM's name",
  "token-create.name": "the token's name",
  "token-remove.name": "the token's name",
  "vbds.name": "a disk's name",
  "renamedVbds.from": "a disk's name",
  "renamedVbds.to": "a disk's name",
  "nics.mac": "a MAC address",
  "nics.bridge": "a bridge's name",
  "restore.from": "--from",
  domain: "the VM's name",
  domains: "the VMs",
  runningAs: "the VM's name in Xen",
  host: "the host's name",
  to: "the host's name",
  home: "the host's name",
  hosts: "the hosts",
  witnesses: "--witness",
  vbd: "a disk's name",
  vbds: "the disks",
  removedVbds: "--remove-disk",
  renamedVbds: "--rename-disk",
  nics: "--nic",
  removedNics: "--remove-nic",
  ports: "--port",
  path: "a disk's path",
  image: "an image's path",
  file: "the file's path",
  folder: "the folder's path",
  network: "the network's name",
  session: "the session's id",
  invitation: "--withdraw",
  token: "the token",
  labels: "the labels",
  requires: "--require",
  sizeBytes: "a disk's size",
  downtimeMaxMs: "--max-downtime",
  withinSeconds: "--within",
  writeSlowdownMax: "--slow-writes",
  bytesPerSecond: "--bandwidth",
};
const SHOWN_CHARACTERS_MAX = 40;

/**
 * Returns USAGE if a value in `params` breaks a rule of the method. Else returns undefined: the daemon has not been
 * restarted since an update and lacks a parameter, or the command has built a wrong request.
 */
export function usageErrorOf(method: ApiMethod, params: unknown): Error | undefined {
  for (const issue of METHODS[method].params.safeParse(params).error?.issues ?? []) {
    const value = issue.path.reduce((part, key) => (part as Record<PropertyKey, unknown>)?.[key], params);
    const isWrongShape = issue.code === "invalid_type" && typeof value !== "number";
    if (isWrongShape || issue.code === "unrecognized_keys") continue;
    const keys = issue.path.filter((key) => typeof key === "string");
    // A record's rule for its keys is in a nested issue.
    const broken = issue.code === "invalid_key" ? (issue.issues[0] ?? issue) : issue;
    const shown = issue.code === "invalid_key" ? keys.at(-1) : value;
    const reason = `${nameOf(method, keys)}${quoted(shown)} ${ruleOf(broken, keys.at(-1) ?? "")}`;
    return new NodeError("USAGE", { reason });
  }
  return undefined;
}

function nameOf(method: ApiMethod, keys: readonly string[]): string {
  // The keys of a record are the user's own words.
  const path = ["labels", "requires"].includes(keys[0] ?? "") ? keys.slice(0, 1) : keys;
  const last = path.at(-1);
  if (last === undefined) return "the request";
  const named = [`${method}.${path.join(".")}`, path.slice(-2).join("."), last].find((key) =>
    Object.hasOwn(NAMES, key),
  );
  if (named !== undefined) return NAMES[named]!;
  return `--${last.replace(/(?:Ms|Bytes|Max)$/, "").replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)}`;
}

function quoted(value: unknown): string {
  if (typeof value !== "string" || value === "") return "";
  return ` "${value.slice(0, SHOWN_CHARACTERS_MAX)}${value.length > SHOWN_CHARACTERS_MAX ? "…" : ""}"`;
}

function ruleOf(issue: SchemaIssue, key: string): string {
  const { code, origin, minimum, maximum } = issue;
  if (code === "too_small" && origin === "string" && minimum === 1) return "must not be empty";
  const format = key.endsWith("Ms") ? formatDuration : key.endsWith("Bytes") ? formatSize : undefined;
  if (format !== undefined && code === "too_small") return `must be at least ${format(Number(minimum))}`;
  if (format !== undefined && code === "too_big") return `must be at most ${format(Number(maximum))}`;
  const words = issueWords(issue);
  // Some schemas have a whole sentence of their own.
  return /^(?:must|is) /.test(words) ? words : `is refused: ${words}`;
}
