/**
 * Lets answers from the outside pass to a gateway's guests, without making the host a router between its LANs.
 *
 * Forwarding is turned on for single interfaces, because the setting for all of them could not be taken back: libvirt or
 * Docker may rely on it by then. On each of these interfaces a firewall rule drops packets that would open a connection.
 */

import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { commandLine } from "../../../../protocol/command-text.ts";
import { interfaceCalled, isNetworkInterface, routes } from "../../../system/interfaces.ts";
import { hashOf, ipv4Setting } from "./bridges.ts";
import { keepTable } from "./programs.ts";
import { scriptName, type UndoScripts } from "./undo-scripts.ts";

const ALL_FORWARD = "/proc/sys/net/ipv4/ip_forward";

/** Enables IP forwarding. `isThorough` also restores firewall rules that were flushed. Throws Hindered. */
export async function keepForwarding(
  scripts: UndoScripts,
  { isThorough }: { isThorough: boolean },
): Promise<void> {
  // The administrator or another program has made this host a router. The rules must not be in its way.
  if (!isOff(ALL_FORWARD)) return endForwarding(scripts);
  for (const name of new Set(routes().map(({ interfaceName }) => interfaceName))) {
    const [setting, script] = [ipv4Setting(name, "forwarding"), scriptName("2-forwarding", name)];
    const index = interfaceCalled(name)?.index;
    if (index === undefined || !existsSync(setting) || isNetworkInterface(name)) continue;
    const isNew = isOff(setting);
    if (isNew) await scripts.write(script, undoLines(name));
    if (isNew || (isThorough && scripts.has(script))) await keepTable(tableOf(name), rulesOf(name, index));
    if (isNew) writeFileSync(setting, "1");
  }
}

/** Turns forwarding off again where `keepForwarding` has turned it on. Throws Hindered. */
export async function endForwarding(scripts: UndoScripts): Promise<void> {
  for (const name of scripts.names()) if (name.startsWith("2-forwarding")) await scripts.undo(name);
}

/** Returns the firewall rules. With br_netfilter they also see bridged frames, which enter and leave on one bridge. */
function rulesOf(name: string, index: number): string {
  const table = `ip ${tableOf(name)}`;
  return `table ${table}
delete table ${table}
table ${table} {
  chain answers_only {
    type filter hook forward priority filter;
    iif != ${index} accept
    oif ${index} accept
    ct state { established, related } accept
    ct status dnat accept
    drop
  }
}
`;
}

function undoLines(name: string): string[] {
  const setting = ipv4Setting(name, "forwarding");
  return [
    commandLine`if [ -e ${setting} ] && grep -qx 0 ${ALL_FORWARD}; then echo 0 >${setting}; fi`,
    commandLine`nft delete table ip ${tableOf(name)} 2>/dev/null || true`,
  ];
}

function tableOf(name: string): string {
  return `sojourn_forwarding_${hashOf(name).slice(0, 10)}`;
}

function isOff(setting: string): boolean {
  return readFileSync(setting, "utf8").trim() === "0";
}
