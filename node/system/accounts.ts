/** Looks up users and groups with the system's program `getent`, which also knows those of a directory service. */

import { execFile } from "node:child_process";
import { readFile } from "node:fs/promises";
import { withStandardStreamsOnly } from "./inherited-descriptors.ts";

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
  const local = (await readFile("/etc/passwd", "utf8").catch(() => ""))
    .split("\n")
    .map((line) => line.split(":"));
  const primary = local.filter(([, , , group]) => group === `${gid}`).map(([user = ""]) => user);
  const excepted = await Promise.all(except.map(userName));
  const all = new Set([...listed.trim().split(","), ...primary]);
  return [...all].filter((user) => user !== "" && !excepted.includes(user));
}

/** Returns the fields of an entry in the system's list of users or groups; none if there is no such entry. */
function entryOf(database: "passwd" | "group", id: number): Promise<string[]> {
  return new Promise((resolve) => {
    const command = withStandardStreamsOnly("getent", [database, `${id}`]);
    execFile(...command, { timeout: LOOKUP_TIMEOUT_MS }, (_, stdout = "") =>
      resolve(stdout.split("\n")[0]!.split(":")),
    );
  });
}
