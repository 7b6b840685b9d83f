import type { Caller } from "./api.ts";

/** Returns the caller's rate-limit key. It omits user names reported by another host, which could vary them at will. */
export function callerKey(caller: Caller): string {
  return `${caller.kind} ${caller.kind === "host" ? caller.host : caller.name}`;
}

/** Returns the caller's name for people, such as `root (anna)`, or `root on alpha` for a user of another host. */
export function callerName(caller: Caller): string {
  if (caller.kind === "host" && caller.user !== undefined) return `${caller.user} on ${caller.name}`;
  if (caller.kind !== "user") return `${caller.kind} ${caller.name}`;
  return caller.login === undefined ? caller.name : `${caller.name} (${caller.login})`;
}
