/** Finds the files that belong to a guest on this host: the socket of its console, and its logs. */

import { existsSync } from "node:fs";
import { join } from "node:path";
import type { DomainRowState } from "../contract/api.ts";
import { NodeError } from "../errors/errors.ts";
import { traitsOf } from "../hypervisors/kinds.ts";
import { type ApiOptions, withClient } from "./command.ts";

export type GuestHere = {
  name: string;
  state: DomainRowState;
  hypervisor: string;
  /** The name or number that the guest's hypervisor uses for it. */
  knownAs: string;
  /** The unix socket of the guest's serial console; undefined if the guest does not run or has no such console. */
  consoleSocket: string | undefined;
  /** The file with everything that the guest wrote to its console, or with the log of its process. */
  log: string | undefined;
};

/**
 * Returns the guest's files. Throws DOMAIN_ELSEWHERE if the VM is on another host, because the console is on that host,
 * too.
 */
export function guestHere(options: ApiOptions, domain: string): Promise<GuestHere> {
  return withClient(options, async (client) => {
    const { hostName, dataDir } = await client.call("info", {});
    const { id, name, state, hypervisor, guest, hostName: host } = await client.call("show", { domain });
    if (host !== hostName) throw new NodeError("DOMAIN_ELSEWHERE", { domain: name, host });
    const folder = join(dataDir, "run", id);
    const names = [guest?.xenName, guest?.libvirtUuid];
    const knownAs = names.find((each) => typeof each === "string") ?? name;
    const { consoleLog } = traitsOf(hypervisor);
    const logs =
      consoleLog !== undefined
        ? [consoleLog.path?.(knownAs) ?? guest?.consoleLogPath].filter((path) => typeof path === "string")
        : [join(folder, "console.log"), join(folder, "guest.log")];
    return {
      name,
      state,
      hypervisor,
      knownAs,
      consoleSocket: typeof guest?.consolePath === "string" ? guest.consolePath : undefined,
      log: logs.find((path) => existsSync(path)),
    };
  });
}
