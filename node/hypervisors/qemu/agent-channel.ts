/** The serial port by which the daemon reaches the QEMU guest agent in a VM with the setting `agent`. */

import { dirname, join } from "node:path";
import type { DomainFolder } from "../domain-folder.ts";

/** The option that connects the guest's serial port to the agent's socket on the host. */
export const AGENT_LINK = ",chardev=agent0";

export function agentSocketOf({ serialPath }: Pick<DomainFolder, "serialPath">): string {
  return join(dirname(serialPath), "agent");
}

/** Returns QEMU's arguments for the agent's port. `socket`: the option that gives its socket, by path or descriptor. */
export function agentArguments(socket: string): string[] {
  return [
    ...["-chardev", `socket,id=agent0,${socket},server=on,wait=off`],
    ...["-device", "virtio-serial-pci,id=agent-bus,max_ports=2"],
    ...["-device", `virtserialport,bus=agent-bus.0,id=agent-port,name=org.qemu.guest_agent.0${AGENT_LINK}`],
  ];
}
