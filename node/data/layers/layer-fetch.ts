/**
 * Fetches a layer from another host, to mend this host's (PROTOCOL.md §10.8). The request names a VM and the layer's whole
 * SHA-256, which only hosts that have got the VM know. The answer is the layer in pieces, or no frame at all.
 */

import { layersOf } from "../../../protocol/layers.ts";
import { LAYER_FETCH_PROTOCOL } from "../../../protocol/limits.ts";
import { piecesOf, type ReadPace } from "../../../storage/blocks/layer-file.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { Clock } from "../../system/clock.ts";
import type { Channel, Network } from "../../transport/network.ts";
import type { Placed } from "../domains/layers/layer-store.ts";
import { BulkConnection, type BulkDeps } from "../transfer/connection.ts";
import { decodePiece } from "../transfer/packing/piece.ts";
import { RateLimiter } from "../transfer/rate-limiter.ts";
import { decodeJson, encodeJson, Fetch } from "./layer-wire.ts";
import { type StoredLayersDeps, storeLayer } from "./stored-layers.ts";

export type FetchingDeps = BulkDeps & StoredLayersDeps & { addressOf(host: string): Promise<string> };

export type ServingDeps = Pick<FetchingDeps, "domains" | "link"> & {
  metadata: Pick<Metadata, "domains">;
  clock: Clock;
};

const SESSIONS_MAX = 8;
const REQUEST_TIMEOUT_MS = 60_000;

class LayerNotThere extends Error {}

/** Downloads a layer from another host. Returns false if that host lacks it. Throws `WrongLayer` if it is damaged. */
export async function fetchLayer(
  deps: FetchingDeps,
  placed: Placed,
  { domain, host, signal, onRead }: ReadPace & { domain: string; host: string; signal: AbortSignal },
): Promise<boolean> {
  const { sha256, sizeBytes } = placed.layer;
  async function* read(offset: number): AsyncGenerator<Uint8Array> {
    if (offset === sizeBytes) return;
    const bulk = await BulkConnection.dial(deps, await deps.addressOf(host), signal);
    try {
      const channel = await bulk.open(LAYER_FETCH_PROTOCOL, signal);
      await channel.send(encodeJson({ domain, sha256, offset }), signal);
      let leftBytes = sizeBytes - offset;
      for await (const frame of channel.frames(AbortSignal.any([signal, bulk.signal]))) {
        const { bytes } = await decodePiece(frame);
        yield bytes;
        leftBytes -= bytes.length;
        if (leftBytes <= 0) return;
        await onRead?.(bytes.length);
      }
      throw new LayerNotThere();
    } finally {
      await bulk.close();
    }
  }
  try {
    await storeLayer(deps, placed, read);
    return true;
  } catch (error) {
    if (error instanceof LayerNotThere) return false;
    throw error;
  }
}

/** Registers the handler that serves layers to other hosts. Call this before the network starts. */
export function serveLayers(network: Pick<Network, "handle">, deps: ServingDeps): Promise<void> {
  let sessions = 0;
  return network.handle(LAYER_FETCH_PROTOCOL, async (channel, connection) => {
    if (sessions >= SESSIONS_MAX) throw new Error("too many hosts are fetching base images or CDs at once");
    sessions += 1;
    const bulk = new BulkConnection(connection, deps);
    bulk.onStall = (error) => channel.abort(error);
    try {
      await answer(deps, channel, bulk);
    } finally {
      sessions -= 1;
      await bulk.release();
    }
  });
}

async function answer(deps: ServingDeps, channel: Channel, bulk: BulkConnection): Promise<void> {
  const frames = channel.frames();
  const late = setTimeout(() => channel.abort(new Error("the host sent no request")), REQUEST_TIMEOUT_MS);
  const { done, value } = await frames.next().finally(() => clearTimeout(late));
  if (done) return;
  const { domain, sha256, offset } = decodeJson(Fetch, value);
  const record = await deps.metadata.domains.get(domain);
  const layer = record && layersOf(record).find((each) => each.sha256 === sha256);
  const path = layer && (await deps.domains.layers.store.find(layer));
  // The other host sets the pace, by reading slowly.
  const { queue, pieces } = bulk.sender(channel, new RateLimiter(deps.clock, []));
  if (path !== undefined) for await (const piece of piecesOf({ path }, { offset })) await pieces(piece);
  await queue.drained();
  await channel.close();
  // Wait until the other host closes the connection. Ending the session first could lose the last pieces.
  await frames.next().catch(() => undefined);
}
