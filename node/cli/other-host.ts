/** For commands that open a folder on this host themselves, and leave one on another host to that host's daemon. */

import { typedPath } from "../config/typed-paths.ts";
import type { Api } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { UsageError } from "./output.ts";

export function locate(client: ControlClient, domain: string): Promise<Api["locate"]["result"]> {
  // Ignore the error: the command then works on this host, and meets it again if it matters. A restore needs no VM.
  return client.call("locate", { domain }).catch(() => ({ hasCopy: false }));
}

/** Returns a path on another host. This host's working folder and home folder mean nothing there. */
export function pathOn(hostName: string, text: string): string {
  const path = typedPath(text);
  if (text.trimStart().startsWith("/")) return path;
  throw new UsageError(`${hostName} does this, so the folder is one on ${hostName}: give its absolute path`);
}
