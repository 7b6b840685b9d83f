/** Says which layers a migration would send first, for `sojourn plan`. */

import { layerName, layersOf, useOf } from "../../../protocol/layers.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import type { PlanRow, PlanVbd } from "../../contract/api.ts";
import type { Probe } from "../../ipc/data-side.ts";

type PlanLayer = NonNullable<PlanRow["layers"]>[number];

/** Returns the layers of a VM with these settings that the probed host lacks, each once. */
export function lackedLayers(config: string, probe: Probe): PlanLayer[] {
  const lacked = "copies" in probe ? new Set(probe.layers) : [];
  return [...lacked].flatMap((sha256) => {
    const layer = layersOf({ config }).find((each) => each.sha256 === sha256);
    return layer === undefined ? [] : { name: layerName(layer), use: useOf(layer), bytes: layer.sizeBytes };
  });
}

/** Describes a layer for the forecast: it takes as long as a disk of its size that is sent whole. */
export function asWholeDisk({ name, use, bytes }: PlanLayer): PlanVbd {
  return { name, rung: "allocated", reason: use, blocks: blockCountOf(bytes), bytes };
}
