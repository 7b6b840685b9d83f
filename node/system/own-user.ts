/** Looks up the user that runs this process. The user may have no entry in /etc/passwd, for example in a container. */

import { homedir, userInfo } from "node:os";
import { quietly } from "../../protocol/errors.ts";

/** Returns the user's name, or the uid if the user has no passwd entry. */
export function ownName(): string {
  return quietly(() => userInfo().username) ?? `uid ${process.getuid?.()}`;
}

/** Returns the user's home folder, or `/` if there is none, as `login` does. */
export function homeFolder(): string {
  return quietly(() => homedir()) ?? "/";
}
