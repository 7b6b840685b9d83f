/** Errors of the other hosts: they cannot be reached, refuse, or have another version. */

import { toType } from "../../protocol/command-text.ts";
import type { VersionGap } from "../../protocol/versions.ts";
import { entry } from "./error-entry.ts";

export function gapText({ older, oldest }: VersionGap): string {
  return `${older} runs a Sojourn before ${oldest}`;
}

export function gapRemedy({ older, oldest, version }: VersionGap): string {
  return `update ${older} to ${oldest}, or stop its VMs and install ${version}`;
}

export const PEER_ERRORS = {
  HOST_TOO_OLD: entry<VersionGap>(
    1,
    "One of two hosts is more than one release behind the other.",
    (gap) => `${gapText(gap)}, which is too old for ${gap.newer}`,
    gapRemedy,
  ),
  PEER_UNREACHABLE: entry<{ host: string; reason: string; remedy?: string }>(
    1,
    "A host cannot be reached.",
    ({ host, reason }) => `${host} cannot be reached (${reason})`,
    ({ host, remedy }) =>
      remedy ??
      `check that the daemon of ${host} runs; \`sojourn members\` shows the addresses that are tried`,
  ),
  PEER_VERSION: entry<{ host: string; ours: number; theirs: number }>(
    1,
    "A host speaks another version of the protocol.",
    ({ host, ours, theirs }) => `${host} speaks protocol version ${theirs}, this host ${ours}`,
    () => "install the same version of sojourn on both",
  ),
  PEER_REFUSED: entry<{ host: string; reason: string }>(
    1,
    "A host refused, with an error code that this version does not know.",
    ({ host, reason }) => `${host} refused: ${reason}`,
    ({ host }) => `the log of ${host} says more`,
  ),
  COMMANDS_NOT_TAKEN: entry<{ host: string; from: string; command: string }>(
    1,
    "The VM's host does not accept this command from this host.",
    ({ host, from, command }) =>
      `${host} does not let ${from} ${command === "admin" ? "administer" : command} its VMs; nothing was done`,
    ({ host, from, command }) => {
      const allow =
        command === "admin" ? toType`sojourn allow ${from} --admin` : toType`sojourn allow ${from}`;
      return `${allow} on ${host} allows it; or run this on ${host}`;
    },
  ),
  COMMAND_TOO_NEW: entry<{ host: string }>(
    1,
    "The other host runs an older release, which takes this command only from its own users.",
    ({ host }) =>
      `${host} runs an older release of Sojourn, which does not take this command from other hosts; nothing was done`,
    ({ host }) => `update Sojourn on ${host}; or run this on ${host}`,
  ),
  CONSOLE_FAILED: entry<{ domain: string; reason: string }>(
    1,
    "The program that reads a guest's console or its log for another host has failed.",
    ({ domain, reason }) => `the console of ${domain} cannot be read: ${reason}`,
    () => "run this on the VM's host",
  ),
  COMMAND_UNANSWERED: entry<{ host: string; reason: string }>(
    4,
    "The connection was lost before the other host had answered; it may have carried out the command.",
    ({ host, reason }) => `${host} did not confirm whether it ran the command (${reason})`,
    () => "`sojourn list` shows the VM's state and host; look before you repeat the command",
  ),
  PEER_MISBEHAVED: entry<{ reason: string }>(
    1,
    "A host broke the protocol.",
    ({ reason }) => `the other host broke the protocol (${reason})`,
    () =>
      "install the same version of sojourn on both; if they have the same one, report this with both daemons' logs",
  ),
} as const;
