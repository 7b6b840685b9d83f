/** Sends a VM's layers to the host with its replica. No recovery point is complete without them. */

import { diskLayersOf, layersOf, withoutFileLayers } from "../../../protocol/layers.ts";
import { LAYERS_PROTOCOL } from "../../../protocol/limits.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { TAKES_NO_LAYERS } from "../../errors/peer-words.ts";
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
    if (outcome.kind === "too-old") return forEarlierVersion(domain);
    schedule.layersThere = layers;
  }
}

/** Returns the VM as the other host would get it, and sends nothing. Throws as `afterLayers` does. */
export async function asHostTakesIt(
  { network, addressOf }: Pick<OutgoingLayersDeps, "network" | "addressOf">,
  domain: DomainRecord,
  { host, signal }: { host: string; signal: AbortSignal },
): Promise<DomainRecord> {
  if (layersOf(domain).length === 0) return domain;
  const connection = await network.dial(await addressOf(host), signal);
  try {
    await (await connection.open(LAYERS_PROTOCOL, signal)).close();
    return domain;
  } catch (error) {
    if ((error as { code?: string }).code !== "NETWORK_NO_PROTOCOL") throw error;
    return forEarlierVersion(domain);
  } finally {
    await connection.close().catch(() => undefined);
  }
}

function forEarlierVersion(domain: DomainRecord): DomainRecord {
  if (diskLayersOf(domain).length === 0) return withoutFileLayers(domain);
  throw new PointRefused({ code: "PEER_VERSION", reason: TAKES_NO_LAYERS });
}
