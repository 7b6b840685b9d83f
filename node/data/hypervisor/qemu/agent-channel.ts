/** The serial port by which the daemon reaches the QEMU guest agent in a domain with the setting `agent`. */

import { dirname, join } from "node:path";
import type { DomainFolder } from "../domain-folder.ts";

/** The part of the port's options that connects it to the host. */
export const AGENT_LINK = ",chardev=agent0";

export function agentSocketOf({ serialPath }: Pick<DomainFolder, "serialPath">): string {
  return join(dirname(serialPath), "agent");
}

/** `socket`: QEMU's option that names the listening socket, by its path or by a descriptor. */
export function agentArguments(socket: string): string[] {
  return [
    ...["-chardev", `socket,id=agent0,${socket},server=on,wait=off`],
    ...["-device", "virtio-serial-pci,id=agent-bus,max_ports=2"],
    ...["-device", `virtserialport,bus=agent-bus.0,id=agent-port,name=org.qemu.guest_agent.0${AGENT_LINK}`],
  ];
}
