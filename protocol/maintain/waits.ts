/** Says what a host waits for in each step, if the host has published nothing more exact. */

import type { Failure, Step } from "./records.ts";

/** `host`: its name. Returns undefined for a step in which a host always publishes its obstacles. */
export function usualWait(step: Step, host: string): Failure | undefined {
  const remedy = `\`sojourn list\` on ${host} shows the VMs, and \`sojourn show VM\` what each waits for`;
  switch (step) {
    case "copying":
      return { says: "the copy of its disks makes no progress", remedy };
    case "draining":
      return { says: "the migrations of its VMs make no progress", remedy };
    case "servicing":
      return {
        says: "its maintain hook is still running",
        remedy: `read maintain/*/output in the data folder of ${host}; if the hook hangs, end its processes`,
      };
    case "rebooting":
      return { says: "it was told to reboot, and has not done so", remedy: "reboot it by hand" };
    case "returning":
      return { says: "the return of its VMs makes no progress", remedy };
    default:
      return undefined;
  }
}
