/** Which processors a VM may use: its settings name them by number, and the next host may have fewer. */

import type { XenConfig } from "./config.ts";

type Options = XenConfig["options"];

/** Leaves out a setting that names no processor of this host: xl would not start the VM. */
export function fitPinning(options: Options, processors: number | undefined): Options {
  if (processors === undefined) return options;
  const isHere = (range: string): boolean =>
    range.split(",").some((part) => part === "all" || Number.parseInt(part, 10) < processors);
  const { cpus, cpus_soft, ...others } = options;
  return {
    ...others,
    ...(cpus !== undefined && [cpus].flat().every(isHere) && { cpus }),
    ...(cpus_soft !== undefined && [cpus_soft].flat().every(isHere) && { cpus_soft }),
  };
}
