/** Reaches the QEMU guest agent of a running VM: through libvirt, or through the socket of Sojourn's own QEMU. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { DomainFolder } from "../../hypervisors/domain-folder.ts";
import { traitsOf } from "../../hypervisors/kinds.ts";
import { parseLibvirtConfig } from "../../hypervisors/libvirt/config.ts";
import { SHUTOFF_REASON, STATE } from "../../hypervisors/libvirt/domain-state.ts";
import type { Libvirt } from "../../hypervisors/libvirt/libvirt.ts";
import { isNoDomain, isRefusal, LibvirtError } from "../../hypervisors/libvirt/libvirt-error.ts";
import { agentSocketOf } from "../../hypervisors/qemu/agent-channel.ts";
import { parseQemuConfig } from "../../hypervisors/qemu/config.ts";
import { AgentError, AgentSocket, type GuestAgent, WORDS_LENGTH_MAX } from "./agent-socket.ts";

export type AgentDeps = { runDir: string; libvirt: Libvirt };
export type AgentDomain = Pick<DomainRecord, "id" | "name" | "hypervisor" | "config">;

/** Returns a client for the VM's agent; nothing is sent yet. Throws AgentError if the machine has no agent channel. */
export function agentOf(domain: AgentDomain, { runDir, libvirt }: AgentDeps): GuestAgent {
  const { id, name, hypervisor, config } = domain;
  const { agent } = traitsOf(hypervisor);
  if (agent === "libvirt") return libvirtAgent(libvirt, parseLibvirtConfig(config).uuid);
  if (agent === undefined)
    throw new AgentError(`only QEMU and libvirt VMs have a guest agent, and this is a ${hypervisor} VM`, {
      hasNoChannel: true,
      remedy: "leave out --quiesce: each recovery point is then crash-consistent, as after a loss of power",
    });
  if (parseQemuConfig(config).agent !== true) {
    const set = toType`sojourn set ${name} --config ${'{"agent":true}'}`;
    throw new AgentError("the VM has no channel to a guest agent", {
      hasNoChannel: true,
      remedy: `install qemu-guest-agent in the guest and stop the VM; ${set} then adds the channel`,
    });
  }
  return new AgentSocket(agentSocketOf(new DomainFolder({ runDir, id })));
}

function libvirtAgent(libvirt: Libvirt, uuid: string): GuestAgent {
  return {
    async ask(command, timeoutMs, args) {
      try {
        const answer = await libvirt.agentCommand(
          uuid,
          JSON.stringify({ execute: command, arguments: args }),
          timeoutMs,
        );
        return (JSON.parse(answer) as { return?: unknown }).return;
      } catch (error) {
        if (!(error instanceof LibvirtError)) throw error;
        throw await agentErrorOf(error, libvirt, uuid);
      }
    },
    close: () => undefined,
  };
}

/** Decides by libvirt's error number alone, because the text may be the guest's own. */
async function agentErrorOf(error: LibvirtError, libvirt: Libvirt, uuid: string): Promise<AgentError> {
  const reason = `${isRefusal(error) ? "libvirt says: " : ""}${error.text.slice(0, WORDS_LENGTH_MAX)}`;
  if (isRefusal(error, "argumentUnsupported")) {
    const channel = "<channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>";
    const remedy = `install qemu-guest-agent in the guest, add ${channel} with ${toType`virsh edit ${uuid}`}, and restart the VM`;
    return new AgentError(reason, { hasNoChannel: true, remedy });
  }
  if (!isRefusal(error, "operationInvalid")) return new AgentError(reason, { isOff: isNoDomain(error) });
  // libvirt also says "not running" of a guest that is paused or saved. Such a guest keeps its frozen file systems.
  try {
    const { state, reason: why } = await libvirt.state(uuid);
    const isSaved =
      state === STATE.shutoff && (why === SHUTOFF_REASON.saved || (await libvirt.hasManagedSave(uuid)));
    if (!isSaved && (state === STATE.shutoff || state === STATE.crashed))
      return new AgentError("it does not run", { isOff: true });
    return new AgentError(`its guest is ${isSaved ? "saved to a file" : "paused"}`, {
      remedy: `let it run with ${isSaved ? toType`virsh start ${uuid}` : toType`virsh resume ${uuid}`}, or leave out --quiesce`,
    });
  } catch (cause) {
    return new AgentError(reason, { isOff: isNoDomain(cause) });
  }
}
