/** Stores layers that come from a backup folder or an export file, and not over a connection. */

import { dirname } from "node:path";
import type { LayerWriter } from "../../../storage/blocks/layer-file.ts";
import type { HostLayers } from "../domains/layers/host-layers.ts";
import type { Placed } from "../domains/layers/layer-store.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";

export type StoredLayersDeps = {
  domains: { layers: HostLayers };
  room: Pick<ReceptionRoom, "meter" | "demand">;
};

/**
 * Puts the layer in its place. Calls `read` only if this host has no sound file of it; it yields the layer's bytes from
 * `offset` on. Throws DESTINATION_FULL, `WrongLayer`.
 */
export async function storeLayer(
  { domains: { layers }, room }: StoredLayersDeps,
  placed: Placed,
  read: (offset: number) => AsyncIterable<Uint8Array>,
): Promise<void> {
  const folder = dirname(placed.path);
  const fill = async (writer: LayerWriter): Promise<void> => {
    const meter = room.meter({ folder });
    for await (const bytes of read(writer.offset)) {
      if (!meter.take(bytes.length)) await room.demand(bytes.length, { folder });
      await writer.write(bytes);
    }
  };
  const { store } = layers;
  await store.exclusive(placed.path, async () => {
    // Re-hash the files first, because `put` would trust their timestamps.
    if (!(await store.reread(placed))) await store.findSound(placed.layer);
    if (!(await store.put(placed))) await store.write(placed, fill);
  });
  await store.replaceDamaged(placed);
}
