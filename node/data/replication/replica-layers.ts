/** Sends a VM's layers to the host with its replica. No recovery point is complete without them. */

import { layersOf } from "../../../protocol/layers.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { type OutgoingLayersDeps, sendLayers } from "../layers/outgoing-layers.ts";
import { PointRefused } from "./point-talk.ts";
import type { Schedule } from "./schedule.ts";

export type ReplicaLayersDeps = OutgoingLayersDeps & { domains: Pick<HostDomains, "layers" | "describe"> };

/**
 * Returns the VM as the other host gets it, once that host has its layers. `describe` returns the VM as it is now, which
 * may change while a large layer is sent. Throws PointRefused, LAYER_MISSING, and the network's errors.
 */
export async function afterLayers(
  deps: ReplicaLayersDeps,
  {
    schedule,
    signal,
    describe,
  }: { schedule: Schedule; signal: AbortSignal; describe(): Promise<DomainRecord> },
): Promise<DomainRecord> {
  for (;;) {
    const domain = await describe();
    const layers = JSON.stringify(layersOf(domain));
    if (layersOf(domain).length === 0 || schedule.layersThere === layers) return domain;
    const outcome = await sendLayers(deps, {
      domain: deps.domains.describe(domain),
      host: schedule.record.host,
      signal,
      limiter: schedule.limiter,
      failsWithLink: true,
      onProgress: ({ totalBytes, doneBytes }) => {
        schedule.layerBytesLeft = totalBytes - doneBytes;
      },
    }).finally(() => {
      schedule.layerBytesLeft = undefined;
    });
    if (outcome.kind === "refused") throw new PointRefused(outcome);
    schedule.layersThere = layers;
  }
}
