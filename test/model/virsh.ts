/**
 * Models a domain of libvirt: its hook (`node/hypervisors/libvirt/elsewhere.ts`), and a person who types commands of `virsh`
 * at any step. The person defines the domain again wherever that is needed, so `undefine` changes nothing. `migrate` starts the
 * domain on another host past the same hook as `start`, and `managedsave` ends the guest's process as `destroy` does.
 */

import { isBeforeHandover } from "../../protocol/source.ts";
import { feed } from "./daemon.ts";
import type { Move } from "./moves.ts";
import { type Draft, type HostName, mayHappen, Violation, type World } from "./state.ts";

export function virshMoves(world: World): Move[] {
  if (!mayHappen(world, "virsh")) return [];
  return Object.values(world.hosts).flatMap(({ name, guest, hook, daemon }) => {
    const typed = (command: string, effect: (draft: Draft, name: HostName) => void): Move => ({
      label: `somebody types virsh ${command} on ${name}`,
      fault: "virsh",
      apply(draft) {
        draft.faultsLeft -= 1;
        effect(draft, name);
        return true;
      },
    });
    if (guest === undefined) return hook === "here" ? [typed("start", start)] : [];
    // libvirt has no hook against `resume`. Only a daemon that runs ends such a guest.
    if (daemon === undefined) return [];
    const isWatched = guest.state === "suspended" && hook !== "here";
    return [typed(isWatched ? "resume, or destroy," : "destroy", destroy)];
  });
}

function start(draft: Draft, name: HostName): void {
  const host = draft.host(name);
  if ((host.presence?.now ?? 0) !== 0)
    throw new Violation("libvirt starts a guest on disks that lack blocks");
  host.guest = { state: "running", memory: draft.truth.memory };
  const ran = Math.max(draft.truth.ran, host.journal.domain?.generation ?? 0);
  draft.truth = { ...draft.truth, isOff: false, ran };
}

/** Ends the guest, and tells the migrations that cannot go on without it. */
function destroy(draft: Draft, name: HostName): void {
  const host = draft.host(name);
  host.guest = undefined;
  const reason = "the guest has ended";
  for (const machine of host.daemon!.machines) {
    const { phase } = machine.state;
    const isLost =
      machine.role === "source"
        ? isBeforeHandover(machine.state) && phase !== "preparing"
        : ["receiving", "loading", "prepared"].includes(phase);
    if (isLost) feed(draft, name, machine.migration, { type: "failed", code: "HYPERVISOR", reason });
  }
}
