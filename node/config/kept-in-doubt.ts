/**
 * Lists the later states that may be no loss at all (POINTS.md §22.5). The data process writes the list, and `status` reads
 * it. The states' own records cannot say that, because 0.6.0 refuses unknown fields.
 */

import { z } from "zod";
import { JsonFile } from "../system/json-file.ts";
import type { HostPaths } from "./host-paths.ts";

const Doubt = z.object({ domain: z.string(), atMs: z.number(), untilMs: z.number() });
type Doubt = z.infer<typeof Doubt>;

export class KeptInDoubt {
  readonly #file: JsonFile<Doubt[]>;

  constructor({ keptInDoubt }: Pick<HostPaths, "keptInDoubt">) {
    // Without the list, all later states count as certain losses.
    this.#file = new JsonFile(keptInDoubt, { schema: z.array(Doubt), empty: [], onDamage: () => undefined });
  }

  has(domain: string, atMs: number): boolean {
    return this.#file.read().some((doubt) => doubt.domain === domain && doubt.atMs === atMs);
  }

  /** Also forgets the states that have expired. */
  add(doubt: Doubt, nowMs: number): Promise<void> {
    return this.#file.change((doubts) => [...doubts.filter(({ untilMs }) => untilMs > nowMs), doubt]);
  }
}
