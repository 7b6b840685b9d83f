/** Keeps the placement records in the metadata, so that a restarted host can answer at once. */

import type { Placement, SignedPlacement } from "../../../protocol/placement.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { Log } from "../../system/log.ts";

/** The database writes this many records as one batch. More would delay the journal, which waits in the same queue. */
const AT_ONCE = 64;

export class StoredPlacements {
  readonly #deps: { metadata: Pick<Metadata, "placements" | "domains">; log: Log };
  readonly #queue = new SerialQueue();
  /** The writes of placement records that have not begun, by VM and host. A later one replaces an earlier one. */
  readonly #pending = new Map<string, () => Promise<void>>();

  constructor(deps: { metadata: Pick<Metadata, "placements" | "domains">; log: Log }) {
    this.#deps = deps;
  }

  keep({ placement, octets }: SignedPlacement, from: string): void {
    const { domain, name, host, hostName, generation, state, seq, timeMs } = placement;
    const signed = Buffer.from(octets).toString("base64");
    const record = { domain, name, host, hostName, generation, state, seq, updatedAt: timeMs, from, signed };
    this.#gather(`${domain} ${host}`, () => this.#deps.metadata.placements.put(record, { sync: false }));
  }

  remove({ domain, host }: Placement): void {
    this.#gather(`${domain} ${host}`, () =>
      this.#deps.metadata.placements.remove(domain, { host, sync: false }),
    );
  }

  #gather(key: string, work: () => Promise<void>): void {
    this.#pending.set(key, work);
    this.write(async () => {
      const batch = this.#pending.entries().take(AT_ONCE).toArray();
      for (const [taken] of batch) this.#pending.delete(taken);
      await Promise.all(batch.map(([, write]) => write()));
    });
  }

  /** Handles a purged VM: marks this host's old copy of it as gone, so that no migration uses that copy. */
  bury({ domain, host, generation }: Placement): void {
    const { domains } = this.#deps.metadata;
    this.write(async () => {
      const record = await domains.get(domain);
      if (record?.owner !== host || record.generation > generation) return;
      await domains.put({ ...record, generation, state: "gone" }, { sync: true });
    });
  }

  /**
   * Gives this host's old copy of a VM the name that the VM has now. So the copy is found by that name, and the former
   * name is free for another VM.
   */
  rename({ domain, name, generation }: Placement): void {
    const { domains } = this.#deps.metadata;
    this.write(async () => {
      const record = await domains.get(domain);
      if (record?.state !== "away" || record.name === name || record.generation > generation) return;
      await domains.put({ ...record, name }, { sync: true });
    });
  }

  /** Writes in the order of the calls. A record that could not be written comes back by gossip. */
  write(work: () => Promise<void>): void {
    this.#queue
      .run(work)
      .catch((error: unknown) => this.#deps.log.warn("the location of a VM could not be saved", { error }));
  }

  async idle(): Promise<void> {
    await this.#queue.idle();
  }
}
