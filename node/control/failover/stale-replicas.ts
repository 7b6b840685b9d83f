/**
 * Keeps a failover from using a replica that gets no points because of its host's version, or the owner's. Such a replica
 * may be weeks old. It stays stale after the update, until its next point has arrived.
 */

import { z } from "zod";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { gapText } from "../../errors/peer-errors.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { ControlDeps } from "../deps.ts";
import type { HostVersions } from "../peers/host-versions.ts";

type Deps = ControlDeps<"self" | "log"> & {
  metadata: Pick<Metadata, "guards" | "replications" | "replicas" | "points">;
  versions: Pick<HostVersions, "knownGap" | "beforeGapChanges">;
};

/** A replica, and the host that sends its points. One of the two hosts is this one. */
type Replica = { domain: string; host: string; owner: string };

/** By VM and replica's host: the state that the replica had while it got no points. */
type Marks = Record<string, string>;

export class StaleReplicas {
  readonly #deps: Deps;
  readonly #marks: JsonFile<Marks>;

  constructor(deps: Deps, file: string) {
    this.#deps = deps;
    this.#marks = new JsonFile(file, {
      schema: z.record(z.string(), z.string()),
      empty: {},
      onDamage: (error) => deps.log.warn("the list of stale replicas could not be read", { file, error }),
    });
    deps.versions.beforeGapChanges((host) => this.#mark(host));
  }

  /** Says why no failover may use the replica; undefined if one may. */
  async whyStale(replica: Replica): Promise<string | undefined> {
    const { self, versions } = this.#deps;
    const gap = versions.knownGap(replica.host === self ? replica.owner : replica.host);
    if (gap !== undefined) return `gets no recovery points, because ${gapText(gap)}`;
    const mark = this.#marks.read()[keyOf(replica)];
    if (mark === undefined || mark !== (await this.#stateOf(replica))) return undefined;
    return "has got no recovery point since a host was too old for replication";
  }

  /** Call this when a VM's claim has been stored. Its owner may be too old, and may hand the VM on before it is updated. */
  async noteOwner(owner: string): Promise<void> {
    if (this.#deps.versions.knownGap(owner) !== undefined) await this.#mark(owner);
  }

  /** Notes the states of the replicas between this host and `other`, and drops the notes on replicas that have changed. */
  async #mark(other: string): Promise<void> {
    const { self, metadata, log } = this.#deps;
    const before = this.#marks.read();
    const marks: Marks = {};
    for (const { domain, claim } of await metadata.guards.list()) {
      const { owner } = claim;
      const hosts =
        owner === self ? (await metadata.replications.list(domain)).map(({ host }) => host) : [self];
      for (const host of hosts) {
        const replica = { domain, host, owner };
        const state = await this.#stateOf(replica);
        if (host === other || owner === other || before[keyOf(replica)] === state)
          marks[keyOf(replica)] = state;
      }
    }
    // Another host's marks may have been stored meanwhile.
    const edit = (now: Marks): Marks => ({
      ...Object.fromEntries(Object.entries(now).filter(([key, state]) => before[key] !== state)),
      ...marks,
    });
    await this.#marks.change(edit).catch((error: unknown) => {
      this.#marks.assume(edit(this.#marks.read()));
      log.warn("the list of stale replicas could not be saved", { error });
    });
  }

  /** Returns a text that changes with each complete point, and with each migration that leaves a replica. */
  async #stateOf({ domain, host }: Replica): Promise<string> {
    const { self, metadata } = this.#deps;
    const { generation = 0 } = (await metadata.replicas.get(domain, host)) ?? {};
    const point =
      host === self
        ? (await metadata.points.get(domain))?.whole?.point
        : (await metadata.replications.list(domain)).find((each) => each.host === host)?.point;
    return point === undefined || point.generation <= generation
      ? `${generation}.end`
      : `${point.generation}.${point.number} ${point.atMs}`;
  }
}

function keyOf({ domain, host }: Replica): string {
  return `${domain} ${host}`;
}
