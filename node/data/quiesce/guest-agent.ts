/** Reaches the QEMU guest agent of a running domain: through libvirt, or through the socket of Sojourn's own QEMU. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { DomainFolder } from "../../hypervisors/domain-folder.ts";
import { parseLibvirtConfig } from "../../hypervisors/libvirt/config.ts";
import { isNoDomain, type Virsh, VirshError } from "../../hypervisors/libvirt/virsh.ts";
import { agentSocketOf } from "../../hypervisors/qemu/agent-channel.ts";
import { parseQemuConfig } from "../../hypervisors/qemu/config.ts";
import { AgentError, AgentSocket, type GuestAgent } from "./agent-socket.ts";

export type AgentParts = { runDir: string; virsh: Virsh };
export type AgentDomain = Pick<DomainRecord, "id" | "name" | "hypervisor" | "config">;

/** Returns a client for the domain's agent; nothing is sent yet. Throws AgentError if the machine has no agent channel. */
export function agentOf(domain: AgentDomain, { runDir, virsh }: AgentParts): GuestAgent {
  const { id, name, hypervisor, config } = domain;
  if (hypervisor === "libvirt") return libvirtAgent(virsh, parseLibvirtConfig(config).uuid);
  if (hypervisor !== "qemu")
    throw new AgentError(`only domains of qemu and libvirt have a guest agent, and it is of ${hypervisor}`, {
      remedy: "leave out --quiesce: each point is then like the disks after a loss of power",
    });
  if (parseQemuConfig(config).agent !== true) {
    const set = toType`sojourn set ${name} --config ${'{"agent":true}'}`;
    throw new AgentError("its machine has no channel to a guest agent", {
      remedy: `install qemu-guest-agent in the guest and stop it; ${set} then adds the channel`,
    });
  }
  return new AgentSocket(agentSocketOf(new DomainFolder({ runDir, id })));
}

function libvirtAgent(virsh: Virsh, uuid: string): GuestAgent {
  return {
    async ask(command, timeoutMs) {
      const seconds = `${Math.ceil(timeoutMs / 1000)}`;
      const words = ["qemu-agent-command", uuid, "--timeout", seconds, JSON.stringify({ execute: command })];
      try {
        return (JSON.parse(await virsh.run(...words)) as { return?: unknown }).return;
      } catch (error) {
        if (!(error instanceof VirshError)) throw error;
        const channel =
          "<channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>";
        throw new AgentError(`libvirt says: ${error.text}`, {
          isOff: isNoDomain(error.text),
          ...(/agent is not configured/i.test(error.text) && {
            remedy: `install qemu-guest-agent in the guest, add ${channel} with ${toType`virsh edit ${uuid}`}, and boot it anew`,
          }),
        });
      }
    },
    close: () => undefined,
  };
}
