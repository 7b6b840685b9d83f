/**
 * Lists the later states that may be no loss at all (POINTS.md §22.5). The data process writes the list, and `status` reads
 * it. The states' own records cannot say that, because 0.6.0 refuses unknown fields.
 */

import { z } from "zod";
import { JsonFile } from "../system/json-file.ts";
import type { HostPaths } from "./host-paths.ts";

const KeptState = z.object({ domain: z.string(), atMs: z.number(), untilMs: z.number() });
type KeptState = z.infer<typeof KeptState>;

export class KeptInDoubt {
  readonly #file: JsonFile<KeptState[]>;

  constructor({ keptInDoubt }: Pick<HostPaths, "keptInDoubt">) {
    // Without the list, all later states count as certain losses.
    this.#file = new JsonFile(keptInDoubt, {
      schema: z.array(KeptState),
      empty: [],
      onDamage: () => undefined,
    });
  }

  has(domain: string, atMs: number): boolean {
    return this.#file.read().some((state) => state.domain === domain && state.atMs === atMs);
  }

  /** Also forgets the states that have expired. */
  add(state: KeptState, nowMs: number): Promise<void> {
    return this.#file.change((states) => [...states.filter(({ untilMs }) => untilMs > nowMs), state]);
  }
}
