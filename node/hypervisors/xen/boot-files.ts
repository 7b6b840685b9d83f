/**
 * The kernel, the initial ramdisk and the CDs of a Xen VM. The settings name them by their files in the host's folder of
 * kernels. A host whose file of that name is missing or has other contents gets a layer. No other host writes to the
 * folder of kernels.
 */

import { existsSync } from "node:fs";
import { basename, join } from "node:path";
import { layerName } from "../../../protocol/layers.ts";
import type { ReadOnlyFiles } from "../layer-support.ts";
import { parseXenConfig, type XenConfig, type XenHostOptions } from "./config.ts";

type Folders = Pick<XenHostOptions, "kernelFolder" | "layerFolder">;

/** Returns where this host has the file, or would have it. */
export function bootFile(name: string, { layers = [] }: Pick<XenConfig, "layers">, host: Folders): string {
  const own = join(host.kernelFolder, name);
  const layer = layers.find((each) => "file" in each && each.file === name);
  if (layer === undefined || host.layerFolder === undefined) return own;
  const arrived = join(host.layerFolder, layerName(layer));
  return existsSync(own) && !existsSync(arrived) ? own : arrived;
}

/** Returns the name that the VM's settings have for the file at `path`, which may be another host's layer. */
export function bootFileName(path: string, { layers = [] }: Pick<XenConfig, "layers">): string {
  const name = basename(path);
  const layer = layers.find((each) => "file" in each && layerName(each) === name);
  return layer !== undefined && "file" in layer ? layer.file : name;
}

export function xenFiles(host: Folders): ReadOnlyFiles | undefined {
  if (host.layerFolder === undefined) return undefined;
  return {
    folder: host.layerFolder,
    list: async (text) => {
      const config = parseXenConfig(text);
      const names = new Set([
        config.kernel,
        config.initrd,
        ...(config.cdroms ?? []).map(({ image }) => image),
      ]);
      return [...names]
        .filter((name) => name !== undefined)
        .map((file) => ({ file, path: bootFile(file, config, host) }))
        .filter(({ path }) => existsSync(path));
    },
    ownPath: (file) => join(host.kernelFolder, file),
    hasOwn: async (_config, file) => !file.includes("/") && existsSync(join(host.kernelFolder, file)),
  };
}
