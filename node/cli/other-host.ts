/** For commands that open a folder on this host themselves, and leave one on another host to that host's daemon. */

import { typedPath } from "../config/typed-paths.ts";
import type { Api } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { NodeError } from "../errors/errors.ts";

export function locate(client: ControlClient, domain: string): Promise<Api["locate"]["result"]> {
  // Ignore the error: the command then works on this host, and meets it again if it matters. A restore needs no VM.
  return client.call("locate", { domain }).catch(() => ({ hasCopy: false }));
}

/** Returns a path on another host. This host's working folder and home folder mean nothing there. */
export function pathOn(hostName: string, text: string): string {
  const path = typedPath(text);
  if (text.trimStart().startsWith("/")) return path;
  throw new NodeError("FILE_UNUSABLE", {
    path: text,
    reason: `${hostName} does the work, and a relative path means nothing there`,
    remedy: `give the folder's absolute path on ${hostName}; or run this on ${hostName}`,
  });
}
