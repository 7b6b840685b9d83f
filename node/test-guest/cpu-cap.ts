/** Slows a wasm guest by pauses between its steps. The guest's process ends them itself when the memory stream ends. */

import { setTimeout as pause } from "node:timers/promises";
import type { CpuCap } from "../hypervisors/hypervisor.ts";
import type { Json } from "./control-socket.ts";

const MEASURE_MS = 300;
/** A step takes about this long at most, and is never interrupted. */
const STEP_MS = 0.25;

export function wasmCpuCap(request: (id: string, request: Json) => Promise<Json>): CpuCap {
  const capped = new Set<string>();
  const steppedMs = async (id: string): Promise<number> => {
    const reply = await request(id, { op: "cpu-time" }).catch((cause: unknown) => {
      throw new Error("its process does not answer, or was started by an earlier version", { cause });
    });
    return Number(reply.steppedMs);
  };
  return {
    async usedCores(id) {
      const [beforeMs, sinceMs] = [await steppedMs(id), performance.now()];
      await pause(MEASURE_MS);
      return ((await steppedMs(id)) - beforeMs) / (performance.now() - sinceMs);
    },
    async set(id, { cores, gapMsMax }) {
      const wish = { cores: Math.max(cores, STEP_MS / gapMsMax), gapMsMax };
      capped.add(id);
      await request(id, { op: "cap", wish });
      return wish.cores;
    },
    async lift(id) {
      // Ignore the error: the process has ended, and its cap with it.
      if (capped.delete(id)) await request(id, { op: "cap" }).catch(() => undefined);
    },
  };
}
