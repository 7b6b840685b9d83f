/**
 * Counts the blocks that older copies of a VM lack. The count is needed for each record that this host publishes and
 * for each list of VMs, so it is kept until the guest writes a new block.
 */

import type { Generation } from "../../../../protocol/units.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import type { HostDomains } from "../host-domains.ts";
import { readGenerationLog } from "./stored-log.ts";

type Counted = { when: string; counts: readonly (number | undefined)[] };

export class LackingBlocks {
  readonly #deps: { metadata: Metadata; domains: Pick<HostDomains, "vbds"> };
  readonly #counted = new Map<string, Counted>();

  constructor(deps: { metadata: Metadata; domains: Pick<HostDomains, "vbds"> }) {
    this.#deps = deps;
  }

  /**
   * Returns how many blocks a copy of each of these generations lacks; undefined if that is not known, as while the VM
   * is off. The record has to be that of a VM of this host.
   */
  async of(record: DomainRecord, generations: readonly Generation[]): Promise<(number | undefined)[]> {
    const { metadata, domains } = this.#deps;
    const { id, generation: present, vbds } = record;
    const written = generations.length === 0 ? undefined : domains.vbds.attachment(id)?.written();
    if (written === undefined) {
      this.#counted.delete(id);
      return generations.map(() => undefined);
    }
    // The cache key. Within a generation the sets of written blocks only grow, so their counts show any change.
    const sizes = vbds.map(({ sizeBytes }) => sizeBytes);
    const when = JSON.stringify([generations, present, sizes, written.map(({ population }) => population)]);
    const known = this.#counted.get(id);
    if (known?.when === when) return [...known.counts];
    const log = await readGenerationLog(metadata, record);
    const counts = generations.map((generation) => {
      const since = log.since(generation);
      if (since === undefined) return undefined;
      for (const [vbd, bitmap] of since.entries()) bitmap.union(written[vbd]!);
      return since.reduce((sum, bitmap) => sum + bitmap.population, 0);
    });
    this.#counted.set(id, { when, counts });
    return counts;
  }
}
