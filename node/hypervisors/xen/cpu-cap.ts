/** Caps a Xen guest with the credit schedulers' `cap`: an integer percentage of one core, shared by all vCPUs. */

import { setTimeout as pause } from "node:timers/promises";
import { z } from "zod";
import { WatchedCap } from "../watched-cap.ts";
import type { Xl } from "./xl.ts";

/** `ownCap`: the VM's own cap, 0 if it has none. */
const XenCapNote = z.object({
  uuid: z.string(),
  domid: z.int(),
  scheduler: z.enum(["credit", "credit2"]),
  ownCap: z.int().min(0),
});
export type XenCapNote = z.infer<typeof XenCapNote>;

/** xl counts CPU time in steps of 100 ms. */
const MEASURE_MS = 1_000;
const STEP_MS = 100;

export function xenCpuCap({
  xl,
  command,
  runDir,
}: {
  xl: Xl;
  command: string;
  runDir: string;
}): WatchedCap<XenCapNote> {
  const domidOf = async (uuid: string): Promise<number> => {
    const domain = await xl.find(uuid);
    if (domain === undefined) throw new Error("Xen has no such domain");
    return domain.domid;
  };
  return new WatchedCap<XenCapNote>(
    {
      note: XenCapNote,
      usedCores: async (id) => {
        const domid = await domidOf(id);
        const [beforeMs, sinceMs] = [await xl.cpuMs(domid), performance.now()];
        await pause(MEASURE_MS);
        return Math.max(STEP_MS / 2, (await xl.cpuMs(domid)) - beforeMs) / (performance.now() - sinceMs);
      },
      prepare: async (uuid) => {
        const domid = await domidOf(uuid);
        // Each pool of CPUs has its own scheduler, and xl refuses the command of any other.
        for (const scheduler of ["credit2", "credit"] as const) {
          const ownCap = await xl.cap(domid, scheduler).catch(() => undefined);
          if (ownCap !== undefined) return { uuid, domid, scheduler, ownCap };
        }
        throw new Error("only Xen's schedulers credit and credit2 can cap a guest");
      },
      apply: async ({ domid, scheduler, ownCap }, { cores }) => {
        const cap = Math.min(ownCap || Number.POSITIVE_INFINITY, Math.max(1, Math.floor(cores * 100)));
        await xl.setCap(domid, { scheduler, cap });
        return cap / 100;
      },
      undo: async ({ uuid, scheduler, ownCap }) => {
        // Look up the domid again: a rebooted guest has a new domid, but keeps its cap.
        const domain = await xl.find(uuid);
        if (domain !== undefined && !domain.isDying)
          await xl.setCap(domain.domid, { scheduler, cap: ownCap });
      },
      undoScript: ({ domid, scheduler, ownCap }) => ({
        script: '"$@"',
        values: [command, `sched-${scheduler}`, "-d", `${domid}`, "-c", `${ownCap}`],
      }),
    },
    runDir,
  );
}
