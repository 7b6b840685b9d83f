/** Finds the console of a guest on this host, and the log of that console. */

import { join } from "node:path";
import { isPresent } from "../../storage/files/missing.ts";
import { NodeError } from "../errors/errors.ts";
import { traitsOf } from "./kinds.ts";

/** A VM of this host, as `show` describes it. */
export type ShownGuest = {
  id: string;
  name: string;
  state: string;
  hypervisor: string;
  guest?: Readonly<Record<string, unknown>>;
};

/** A unix socket, or a program of the hypervisor that needs a terminal. `knownAs` is that program's last argument. */
export type GuestConsole =
  { socketPath: string } | { command: readonly [string, ...string[]]; knownAs: string };

export const DAEMONS_LOG = "the daemon's own log: `journalctl -u sojourn`";

/** Throws DOMAIN_STATE, and USAGE if the guest has no console. */
export function consoleOf(shown: ShownGuest): GuestConsole {
  const { name, state, hypervisor, guest } = shown;
  if (state !== "running") throw new NodeError("DOMAIN_STATE", { domain: name, state, wanted: "running" });
  const { consoleCommand } = traitsOf(hypervisor);
  if (consoleCommand !== undefined) return { command: consoleCommand, knownAs: knownAs(shown) };
  if (typeof guest?.consolePath === "string") return { socketPath: guest.consolePath };
  const reason = `${name} has no serial console: ${hypervisor} guests have none, or another program started its QEMU`;
  throw new NodeError("USAGE", { reason });
}

/** Returns the arguments with which `tail` prints the guest's log. Throws USAGE if there is none. */
export async function logArguments(
  shown: ShownGuest,
  { dataDir, tail, follow }: { dataDir: string; tail?: number; follow?: boolean },
): Promise<string[]> {
  const { id, name, hypervisor, guest } = shown;
  const folder = join(dataDir, "run", id);
  const { consoleLog } = traitsOf(hypervisor);
  const logs =
    consoleLog !== undefined
      ? [consoleLog.path?.(knownAs(shown)) ?? guest?.consoleLogPath].filter(
          (path) => typeof path === "string",
        )
      : [join(folder, "console.log"), join(folder, "guest.log")];
  for (const log of logs) {
    if (await isPresent(log))
      return ["-n", tail === undefined ? "+1" : `${tail}`, ...(follow ? ["-F"] : []), "--", log];
  }
  const how = consoleLog === undefined ? "" : `; ${consoleLog.remedy}`;
  throw new NodeError("USAGE", { reason: `there is no log of ${name}'s console${how}; ${DAEMONS_LOG}` });
}

/** Returns the name or number that the guest's hypervisor uses for it. */
function knownAs({ name, guest }: ShownGuest): string {
  return [guest?.xenName, guest?.libvirtUuid].find((each) => typeof each === "string") ?? name;
}
