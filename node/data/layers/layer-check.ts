/**
 * Checks a VM's layers on this host against their SHA-256, and mends them. A mended layer is a new file, because the old
 * one may be a link to a user's base image. A running guest goes on reading the old file until it stops or moves.
 */

import { existsSync } from "node:fs";
import { stat } from "node:fs/promises";
import { messageOf } from "../../../protocol/errors.ts";
import { layerName, layersOf, type UsedLayer, useOf } from "../../../protocol/layers.ts";
import type { ReadPace } from "../../../storage/blocks/layer-file.ts";
import { unlessMissing } from "../../../storage/files/missing.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { LayeredDomain } from "../domains/layers/host-layers.ts";
import type { Placed } from "../domains/layers/layer-store.ts";
import { type FetchingDeps, fetchLayer } from "./layer-fetch.ts";

/** `reason`: why the layer could not be mended, or which file of the user's is still damaged. */
export type LayerCheck = {
  name: string;
  use: string;
  path: string;
  sizeBytes: number;
  state: "sound" | "mended" | "damaged";
  reason?: string;
};

/** `hosts`: the hosts that may have sound layers, in the order in which they are asked. */
export type LayerCheckRequest = ReadPace & { hosts: readonly string[]; signal: AbortSignal };

/** Throws if a layer is missing together with its disk's file. */
export async function checkLayers(
  deps: FetchingDeps & { metadata: Pick<Metadata, "vbds"> },
  domain: LayeredDomain,
  request: LayerCheckRequest,
): Promise<LayerCheck[]> {
  const { layers } = deps.domains;
  // Skip CDs and kernels for which the VM uses the user's own file: this host stores no layer for them.
  const needed = (await layers.neededBy(domain)).filter(
    ({ layer, path }) => "disk" in layer || existsSync(path),
  );
  // Their file system may not be mounted, and a mend would then write below its mount point.
  for (const disk of await deps.metadata.vbds.list(domain.id)) {
    const own = needed.filter(({ layer }) => "disk" in layer && layer.disk === disk.name);
    for (const { path } of own)
      if (!(await stat(path).catch(unlessMissing))) await refuseMissingDisk(disk.path);
  }
  const checks: LayerCheck[] = [];
  for (const placed of new Map(needed.map((each) => [each.path, each])).values()) {
    const isSound = await layers.store.reread(placed, request);
    const outcome = isSound ? { state: "sound" as const } : await mend(deps, domain, placed, request);
    checks.push({ ...factsOf(placed), ...outcome });
  }
  for (const layer of layersOf(domain)) {
    if (checks.some(({ name }) => name === layerName(layer))) continue;
    const path = layers.store.damagedFiles(layer)[0] ?? (await layers.store.find(layer));
    if (path === undefined) continue;
    const facts = factsOf({ layer, path });
    if (await layers.store.reread({ layer, path }, request)) checks.push({ ...facts, state: "sound" });
    else checks.push({ ...facts, state: "damaged", reason: usersFileText(path) });
  }
  return checks;
}

/** Ends a check if the disk's file is missing. The error is a plain one, because a report shows only its message. */
export async function refuseMissingDisk(path: string): Promise<void> {
  if (await stat(path).catch(unlessMissing)) return;
  throw new Error(`${path} is missing; mount its file system or put the file back, and check again`);
}

async function mend(
  deps: FetchingDeps,
  domain: LayeredDomain,
  placed: Placed,
  request: LayerCheckRequest,
): Promise<Pick<LayerCheck, "state" | "reason">> {
  const { store } = deps.domains.layers;
  try {
    await store.refuseReplacing(placed);
  } catch (error) {
    const remedy = "if no VM needs what was written there, move the file away, and check again";
    return { state: "damaged", reason: `${messageOf(error)}, so it stays as it is; ${remedy}` };
  }
  const fromHere = async (): Promise<boolean> => {
    const path = await store.findSound(placed.layer, request);
    return path !== undefined && store.exclusive(placed.path, () => store.put(placed, { path }));
  };
  const fromHosts = request.hosts.map(
    (host) => () => fetchLayer(deps, placed, { ...request, host, domain: domain.id }),
  );
  let failure = "no host has a sound copy of it";
  for (const attempt of [fromHere, ...fromHosts]) {
    try {
      if (!(await attempt())) continue;
      await store.replaceDamaged(placed);
      const [usersFile] = store.damagedFiles(placed.layer);
      return { state: "mended", ...(usersFile !== undefined && { reason: usersFileText(usersFile) }) };
    } catch (error) {
      request.signal.throwIfAborted();
      failure = `no sound copy could be fetched (${messageOf(error)})`;
    }
  }
  return {
    state: "damaged",
    reason: `${failure}; replace ${placed.path} by the file of this name in a backup`,
  };
}

function factsOf({ layer, path }: { layer: UsedLayer; path: string }): Omit<LayerCheck, "state"> {
  return { name: layerName(layer), use: useOf(layer), path, sizeBytes: layer.sizeBytes };
}

function usersFileText(path: string): string {
  return `your file ${path} is damaged, and Sojourn never writes to it: replace it by a sound copy`;
}
