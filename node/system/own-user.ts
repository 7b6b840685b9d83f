/** Looks up the user that runs this process. The user may have no entry in /etc/passwd, for example in a container. */

import { homedir, userInfo } from "node:os";

/** Returns the user's name, or his number if the system's list of users does not have him. */
export function ownName(): string {
  try {
    return userInfo().username;
  } catch {
    return `uid ${process.getuid?.()}`;
  }
}

/** Returns the user's home folder, or `/` if there is none, as `login` does. */
export function homeFolder(): string {
  try {
    return homedir();
  } catch {
    return "/";
  }
}
