/**
 * The control API's methods with which a user decides which other hosts may run commands on this one. `allow`,
 * `allowed` and `disallow` can be called on the unix socket only, neither by HTTP nor by another host.
 */

import type { AllowedHost, ApiHandlers, TakenCommands } from "../../contract/api.ts";
import { callerName } from "../../contract/caller-name.ts";
import { namedHost } from "../../contract/named-host.ts";
import { ADMIN_RIGHTS, HOST_COMMANDS } from "../../contract/schemas/commands.ts";
import { NodeError } from "../../errors/errors.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import type { ApiDeps } from "../deps.ts";
import { hostCalled, hostNameOf } from "../names.ts";

type Methods = "allow" | "allowed" | "disallow" | "taken-commands";

export function allowHandlers(deps: ApiDeps): Pick<ApiHandlers, Methods> {
  const { allowed, peers, self, hostName } = deps;
  const rows = (): AllowedHost[] =>
    allowed.all().map(({ commands, ...row }) => ({
      ...row,
      hostName: peers.nameOf(row.host),
      commands: HOST_COMMANDS.filter((command) => commands.includes(command)),
      ...(commands.includes("maintain") && { mayMaintain: true as const }),
      ...(commands.includes("admin") && { isAdmin: true as const }),
    }));
  return {
    allow: async ({ host: query, only, maintain, admin }, { caller }) => {
      const { host } = hostCalled(deps, query);
      if (host === self)
        throw new NodeError("USAGE", { reason: `${hostName} is this host, which needs no permission` });
      const since = new Date().toISOString();
      const before = allowed.all().find((row) => row.host === host)?.commands ?? [];
      const commands = maintain ? [...(only ?? before), "maintain"] : (only ?? [...HOST_COMMANDS, ...before]);
      const rights = admin ? [...commands, ...ADMIN_RIGHTS] : commands;
      await allowed.allow({ host, commands: [...new Set(rights)], since, by: callerName(caller) });
      return rows().find((row) => row.host === host)!;
    },
    allowed: rows,
    disallow: async ({ host: query }) => {
      const known = rows();
      // Search the allowed hosts first: one of them may have left the cluster, and `hostCalled` would not find it.
      const named = known.filter(({ host, hostName: name }) => host === query || name === query);
      if (named.length === 0) {
        const reason = `${hostCalled(deps, query).hostName} has no permission to run commands on this host`;
        throw new NodeError("USAGE", { reason });
      }
      const row = namedHost(named, query);
      await allowed.withdraw((host) => host === row.host);
      return { host: row.host, hostName: row.hostName };
    },
    "taken-commands": ({ host }) => takenCommands(deps, host),
  };
}

async function takenCommands(deps: ApiDeps, query: string): Promise<TakenCommands> {
  const { self, hostName, commands: sender } = deps;
  const { host } = hostCalled(deps, query);
  if (host === self) return { host: self, hostName, commands: HOST_COMMANDS, isAdmin: true };
  const there = { host, hostName: hostNameOf(deps, host) };
  try {
    const rights = await sender.taken(host);
    const commands = HOST_COMMANDS.filter((command) => rights.includes(command));
    if (rights.includes("admin")) return { ...there, commands, isAdmin: true };
    if (commands.length === HOST_COMMANDS.length) return { ...there, commands };
    const lacking = HOST_COMMANDS.filter((command) => !commands.includes(command));
    const { message, remedy = "" } = new NodeError("COMMANDS_NOT_TAKEN", {
      host: there.hostName,
      from: hostName,
      command: lacking.join(" or "),
    });
    return { ...there, commands, reason: message.replace("; nothing was done", ""), remedy };
  } catch (error) {
    const { message, remedy } = nodeErrorOf(error);
    return { ...there, commands: [], reason: message, ...(remedy !== undefined && { remedy }) };
  }
}
