/**
 * Records in the audit log which VMs other hosts have moved to this host, and which VMs of this host they have taken
 * over (adopted). If a user of this host has requested the move, the log already has a line about it.
 */

import { migrationsWhere } from "../../../storage/metadata/journal-queries.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { AuditEntry } from "../../contract/api.ts";
import type { AuditLog } from "./audit-log.ts";

export type DomainMovesDeps = {
  self: string;
  hostName: string;
  metadata: Pick<Metadata, "domains" | "replicas" | "history" | "custody" | "journal">;
  audit: Pick<AuditLog, "add" | "search">;
  nameOf(host: string): string;
  /** True if a user of this host has requested the migration that brought the VM here. */
  isAskedFor(domain: string): boolean;
};

/** The arrival of a VM whose entry in the audit log has not been found yet. */
type Arrival = {
  generation: number;
  /** When this host was ready for the VM's handover, by its own clock. */
  preparedAtMs: number;
};

export class DomainMoves {
  readonly #deps: DomainMovesDeps;
  /** The VMs that this host owns, with the generation of each (a number that grows with each migration). */
  readonly #owned = new Map<string, number>();
  #finding: Promise<void> | undefined;
  #isStopped = false;

  constructor(deps: DomainMovesDeps) {
    this.#deps = deps;
  }

  /** Reads which VMs are here. Call it before a VM can arrive. */
  async load(): Promise<void> {
    const { self, metadata } = this.#deps;
    for (const record of await metadata.domains.list()) {
      if (record.owner === self) this.#owned.set(record.id, record.generation);
    }
  }

  /**
   * Records the VMs whose arrival is missing in the audit log, because the daemon ended just then. Reads the log, which
   * may take seconds if the log is full, so call it when the VMs' disks are served.
   */
  findMissing(): Promise<void> {
    this.#finding = this.#findMissing();
    return this.#finding;
  }

  async #findMissing(): Promise<void> {
    const { metadata, audit } = this.#deps;
    const missing = new Map<string, Arrival>();
    const idOf = new Map<string, string>();
    for (const { domain, record } of await migrationsWhere(metadata, "hasArrived")) {
      const generation = record.generation + 1;
      if (this.#owned.get(domain) !== generation) continue;
      const replica = await metadata.replicas.get(domain, record.source);
      missing.set(domain, { generation, preparedAtMs: replica?.updatedAt ?? Number.NaN });
      idOf.set(record.domain.name, domain);
    }
    if (missing.size === 0) return;
    await audit.search("migrate", (entry) => {
      const id = entry.domainId ?? idOf.get(entry.domain ?? "") ?? "";
      const arrival = missing.get(id);
      if (arrival !== undefined && isEntryOf(arrival, entry)) missing.delete(id);
      return missing.size === 0 || this.#isStopped;
    });
    for (const [domain, { generation }] of missing) {
      if (this.#isStopped) return;
      const record = await metadata.domains.get(domain);
      if (record !== undefined && this.#owned.get(domain) === generation) await this.#arrived(record);
    }
  }

  /** Ends `findMissing`; the next start of the daemon continues. Resolves when it has ended. */
  async stop(): Promise<void> {
    this.#isStopped = true;
    await this.#finding?.catch(() => undefined);
  }

  /** Checks whether the VM has arrived or left since the last call, and records it. */
  async changed(domain: string): Promise<void> {
    const { self, metadata } = this.#deps;
    const record = await metadata.domains.get(domain);
    const before = this.#owned.get(domain);
    if (record?.owner === self) {
      this.#owned.set(domain, record.generation);
      if (before === undefined || before < record.generation) await this.#arrived(record);
    } else if (this.#owned.delete(domain) && record !== undefined) await this.#left(record);
  }

  async #arrived(record: DomainRecord): Promise<void> {
    const { self, hostName, metadata, isAskedFor } = this.#deps;
    const { id, generation } = record;
    const replicas = await metadata.replicas.list(id);
    const source = replicas.find((replica) => replica.host !== self && replica.generation === generation - 1);
    const certificates = await metadata.custody.list(id);
    const last = certificates.find(({ certificate }) => certificate.generation === generation)?.certificate;
    // Record only migrations that another host has started. If the VM has no source, it was created here. If its last
    // certificate is not about a handover, a user of this host has recovered the VM.
    if (source === undefined || (last !== undefined && last.kind !== "handover") || isAskedFor(id)) return;
    this.#record(record, source.host, { change: "migrate", parameters: { to: hostName, generation } });
  }

  async #left(record: DomainRecord): Promise<void> {
    const [last] = await this.#deps.metadata.history.list(record.id);
    if (last?.outcome !== "fenced") return;
    const { generation } = record;
    this.#record(record, record.owner, { change: "recover", parameters: { adopt: true, generation } });
  }

  #record(
    { id, name }: DomainRecord,
    host: string,
    what: Pick<AuditEntry, "change"> & { parameters: Record<string, unknown> },
  ): void {
    const { audit, nameOf } = this.#deps;
    const hostName = nameOf(host);
    const caller = { kind: "host", host, name: hostName } as const;
    const at = new Date().toISOString();
    audit.add({ at, caller, from: hostName, domain: name, domainId: id, ...what, result: "done" });
  }
}

/**
 * Whether the audit entry is about this arrival: it names the same generation, or it is a local user's command that was
 * running when the VM arrived.
 */
function isEntryOf({ generation, preparedAtMs }: Arrival, entry: AuditEntry): boolean {
  if (entry.caller.kind === "host") return entry.parameters?.generation === generation;
  const beganAtMs = Date.parse(entry.at);
  return beganAtMs <= preparedAtMs && preparedAtMs <= beganAtMs + (entry.durationMs ?? Infinity);
}
