/** Looks up users and groups with the system's program `getent`, which also knows those of a directory service. */

import { readFile } from "node:fs/promises";
import { runProgram } from "./run.ts";

const LOOKUP_TIMEOUT_MS = 2_000;

const names = new Map<number, Promise<string>>();

/** Returns the user's name, or `uid 1000` if the system knows no name. Each name is looked up once. */
export function userName(uid: number): Promise<string> {
  const name = names.get(uid) ?? entryOf("passwd", uid).then(([found]) => found || `uid ${uid}`);
  names.set(uid, name);
  return name;
}

/**
 * Returns the users in a group, without those in `except`: the users that the group lists, and those whose primary
 * group it is. Returns undefined if the system does not know the group.
 */
export async function otherMembers(gid: number, except: readonly number[]): Promise<string[] | undefined> {
  const [name, , , listed = ""] = await entryOf("group", gid);
  if (!name) return undefined;
  // A container may have no such file.
  const local = (await readFile("/etc/passwd", "utf8").catch(() => ""))
    .split("\n")
    .map((line) => line.split(":"));
  const primary = local.filter(([, , , group]) => group === `${gid}`).map(([user = ""]) => user);
  const excepted = await Promise.all(except.map(userName));
  const all = new Set([...listed.trim().split(","), ...primary]);
  return [...all].filter((user) => user !== "" && !excepted.includes(user));
}

/** Returns the fields of an entry in the system's list of users or groups; none if there is no such entry. */
async function entryOf(database: "passwd" | "group", id: number): Promise<string[]> {
  const options = { timeoutMs: LOOKUP_TIMEOUT_MS, closesDescriptors: true };
  const output = await runProgram("getent", [database, `${id}`], options).catch(() => "");
  return output.split("\n")[0]!.split(":");
}
