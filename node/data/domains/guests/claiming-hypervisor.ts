/**
 * Wraps the hypervisors, so that the other hosts of a network learn where a guest is before it sends its first frame.
 * Every boot, failover and migration passes through here. No guest ever fails to run because of its network's links.
 */

import { messageOf } from "../../../../protocol/errors.ts";
import { untilAborted } from "../../../../storage/queues.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";
import type { LinkSide } from "../../../ipc/link-side.ts";
import type { Log } from "../../../system/log.ts";
import { overridden } from "../../../system/overridden.ts";

/** The longest that a frozen guest waits for the announcement (normally 1 ms). After that, it resumes anyway. */
const CLAIM_WAIT_MS = 50;

export type ClaimingDeps = { control: { links: LinkSide }; log: Log };

export function claiming(
  hypervisors: ReadonlyMap<string, Hypervisor>,
  deps: ClaimingDeps,
): ReadonlyMap<string, Hypervisor> {
  return new Map([...hypervisors].map(([kind, hypervisor]) => [kind, withClaims(hypervisor, deps)]));
}

function withClaims(hypervisor: Hypervisor, { control: { links }, log }: ClaimingDeps): Hypervisor {
  /** Arriving VMs with no card on any network. They skip the call to the control process during their downtime. */
  const unlinked = new Set<string>();
  const giveUp = (id: string): void => void links.giveUp(id).catch(() => undefined);
  const claimed = async (id: string, run: () => Promise<void>): Promise<void> => {
    await untilAborted(links.claim(id), AbortSignal.timeout(CLAIM_WAIT_MS)).catch((error: unknown) =>
      log.debug("a guest runs before its addresses are claimed", { domain: id, reason: messageOf(error) }),
    );
    try {
      await run();
    } catch (error) {
      giveUp(id);
      throw error;
    }
  };
  return overridden(hypervisor, {
    start: (spec) => claimed(spec.id, () => hypervisor.start(spec)),
    resume: (id) => (unlinked.delete(id) ? hypervisor.resume(id) : claimed(id, () => hypervisor.resume(id))),
    migrateIn: async (spec) => {
      const { id, config } = spec;
      const linking = links.expect({ id, hypervisor: hypervisor.kind, config }).catch(() => true);
      const memory = await hypervisor.migrateIn(spec);
      if (await linking) unlinked.delete(id);
      else unlinked.add(id);
      return memory;
    },
    destroy: async (id) => {
      await hypervisor.destroy(id);
      unlinked.delete(id);
      giveUp(id);
    },
  });
}
