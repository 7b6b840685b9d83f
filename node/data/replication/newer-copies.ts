/**
 * Protects the copies on other hosts when another program has written to a VM's closed disks (POINTS.md §22.5). That may
 * have been an older image, so each host keeps its copy's state for a week before this host overwrites it.
 */

import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { KeyedLock } from "../../../storage/queues.ts";
import { makeDomainFolder } from "../../config/host-paths.ts";
import { NodeError } from "../../errors/errors.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { DataDeps } from "../deps.ts";
import { schedulesOf } from "../replicas/terms.ts";
import { type KeeperDeps, sendToKeeper } from "./keeper-requests.ts";

export type NewerCopiesDeps = DataDeps<"self" | "metadata" | "paths" | "log"> &
  KeeperDeps & { nameOf(host: string): Promise<string> };

/** The hosts that are still to be told. No point from before the write has a higher generation and number. */
const Untold = z.object({ generation: z.int(), number: z.int(), hosts: z.array(z.string()) });
type Untold = z.infer<typeof Untold>;

export class NewerCopies {
  readonly #deps: NewerCopiesDeps;
  readonly #lock = new KeyedLock();
  /** By VM: the note that could not be stored. A full file system must not keep a VM from starting. */
  readonly #unstored = new Map<string, Untold>();

  constructor(deps: NewerCopiesDeps) {
    this.#deps = deps;
  }

  /** Call this before the disks are opened: afterwards they no longer show the write. */
  async noteWrite({ id, generation }: DomainRecord): Promise<void> {
    const { metadata, self } = this.#deps;
    const copies = [...(await metadata.replications.list(id)), ...(await metadata.replicas.list(id))];
    const hosts = [...new Set(copies.map(({ host }) => host))].filter((host) => host !== self);
    if (hosts.length === 0) return;
    const exported = (await metadata.exports.list(id)).map((each) => each.number);
    const number = Math.max((await metadata.terms.get(id))?.number ?? 0, ...exported);
    await this.#change(id, () => ({ generation, number, hosts }));
  }

  /** Call this after the disks were opened, and before a block goes to the host's copy. Throws PEER_REFUSED. */
  async tell({ id, generation }: DomainRecord, host: string, signal?: AbortSignal): Promise<void> {
    const { hosts, ...upTo } = this.#read(id);
    if (!hosts.includes(host)) return;
    const schedules = await schedulesOf(this.#deps, id);
    const messages = [
      { type: "schedules", domain: id, generation, schedules },
      { type: "set-back", ...upTo },
    ] as const;
    await sendToKeeper(this.#deps, host, { messages, signal }).catch(async (cause: unknown) => {
      signal?.throwIfAborted();
      const reason = `its copy may be newer than the VM's disks, and it has not confirmed that it keeps that: ${messageOf(cause)}`;
      throw new NodeError("PEER_REFUSED", { host: await this.#deps.nameOf(host), reason }, { cause });
    });
    // Leave a newer note as it is: it covers more points.
    await this.#change(id, (now) =>
      now.generation === upTo.generation && now.number === upTo.number
        ? { ...now, hosts: now.hosts.filter((each) => each !== host) }
        : now,
    );
  }

  /** Like `tell`, before a migration to `host`. Tells the other hosts too, because the note stays on this host. */
  beforeMigration(record: DomainRecord, host: string): Promise<void> {
    void this.tellAll(record, { except: host });
    return this.tell(record, host);
  }

  /** Like `tell`, for all hosts that answer: one that is down must not hold the VM up. Never rejects. */
  async tellAll(record: DomainRecord, { except }: { except?: string } = {}): Promise<void> {
    const hosts = this.#read(record.id).hosts.filter((each) => each !== except);
    await Promise.allSettled(hosts.map((host) => this.tell(record, host)));
  }

  #read(id: string): Untold {
    return this.#unstored.get(id) ?? this.#file(id).read();
  }

  #change(id: string, edit: (untold: Untold) => Untold): Promise<void> {
    const { paths, log } = this.#deps;
    return this.#lock.run(id, async () => {
      const untold = edit(this.#read(id));
      this.#unstored.set(id, untold);
      try {
        makeDomainFolder(paths, id);
        await this.#file(id).change(() => untold);
        this.#unstored.delete(id);
      } catch (error) {
        log.warn("the note of another program's write to a VM's disks could not be saved", {
          domain: id,
          error,
        });
      }
    });
  }

  #file(id: string): JsonFile<Untold> {
    const empty = { generation: 0, number: 0, hosts: [] };
    return new JsonFile(this.#deps.paths.newerCopies(id), {
      schema: Untold,
      empty,
      onDamage: () => undefined,
    });
  }
}
