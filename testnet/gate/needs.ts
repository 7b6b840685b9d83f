/** What labs and steps of the release gate need from a machine. */

import { spawnSync } from "node:child_process";
import { totalmem } from "node:os";
import { isInstalled } from "../harness/is-installed.ts";
import type { Need } from "./step.ts";

/** In some containers, root may neither mount nor make namespaces. */
export const ROOT: Need = shellNeed("root", '[ "$(id -u)" = 0 ] && unshare --mount --pid --net --fork true');
export const DEBIAN: Need = shellNeed("Debian", '. /etc/os-release && [ "$ID" = debian ]');
export const DEBIAN_12: Need = shellNeed(
  "Debian 12",
  '. /etc/os-release && [ "$ID $VERSION_ID" = "debian 12" ]',
);
export const TIME_NAMESPACES: Need = shellNeed("time namespaces", "unshare --time true");
export const SLOW_LINKS: Need = shellNeed(
  "tc with tbf",
  "unshare --net tc qdisc add dev lo root tbf rate 1mbit burst 4k latency 1s",
);
/** The kernel keeps a part of the memory for itself, and does not count it. */
export const MEMORY_8_GIB: Need = { name: "8 GiB", isMet: () => totalmem() > 7.5 * 2 ** 30 };

export function programs(...names: readonly string[]): Need[] {
  return names.map((name) => ({ name, isMet: () => isInstalled(name) }));
}

function shellNeed(name: string, test: string): Need {
  return { name, isMet: () => spawnSync("sh", ["-c", test], { stdio: "ignore" }).status === 0 };
}
