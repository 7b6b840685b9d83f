/**
 * Reads this host's own domain as of now. A running domain is read from a cut (a snapshot): blocks that the guest
 * overwrites are saved to a file first. A domain that is off is read from its files, as long as nothing writes to them.
 */

import { randomBytes } from "node:crypto";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore, Completion } from "../../../storage/blocks/block-store.ts";
import { ReadOnlyStore } from "../../../storage/blocks/read-only-store.ts";
import { lastChangeOf } from "../../../storage/files/file-identity.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import type { Clock } from "../../system/clock.ts";
import { openCopy } from "../attachment/copy-attachment.ts";
import type { DomainCut } from "../attachment/domain-cut.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { LackingCopies } from "../replication/lacking-copies.ts";
import type { Protections } from "../replication/protections.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import { MARKS_MAX } from "./backup-marks.ts";
import type { Instant, InstantWish } from "./instant.ts";

export type OwnInstantParts = {
  domains: Pick<HostDomains, "vbds">;
  protections: Pick<Protections, "lend">;
  room: Pick<ReceptionRoom, "spareBytes">;
  paths: HostPaths;
  clock: Clock;
};

/**
 * Counts the cuts taken for backups. `LackingCopies` tracks the writes since each of the last `MARKS_MAX` cuts, as if
 * each were a copy on another host.
 */
const cutsTaken = new WeakMap<LackingCopies, number>();

/** Takes a cut of the running domain. No point of the domain is sent until the instant is closed. */
export function cutInstant(
  parts: OwnInstantParts,
  domain: DomainRecord,
  wish: InstantWish,
): Promise<Instant> {
  const taken = Promise.withResolvers<Instant>();
  const closing = Promise.withResolvers<void>();
  const lent = parts.protections.lend(domain.id, async ({ copies, signal }) => {
    const points = copies.attachment.points!;
    await points.begin();
    try {
      const { cut, ...instant } = await takeCut(parts, { copies, domain, since: wish.since });
      try {
        signal.throwIfAborted();
        signal.addEventListener("abort", () => void wish.onEnd(messageOf(signal.reason)), { once: true });
        const close = (): Promise<void> => {
          closing.resolve();
          return returned;
        };
        taken.resolve({ ...instant, close });
        await closing.promise;
      } finally {
        await cut.end();
      }
    } finally {
      await points.end();
    }
  });
  const returned: Promise<void> = lent.catch(taken.reject);
  return taken.promise;
}

async function takeCut(
  { room, paths, clock }: OwnInstantParts,
  { copies, domain, since }: { copies: LackingCopies; domain: DomainRecord; since: string | undefined },
): Promise<Omit<Instant, "close"> & { cut: DomainCut }> {
  const { attachment } = copies;
  let sizes: number[] = [];
  const maxBytes = Math.max(0, Math.floor((await room.spareBytes()) / domain.vbds.length));
  const slots = Array.from({ length: MARKS_MAX }, (_, slot) => `backup ${slot}`);
  const now: Pick<Instant, "name" | "atMs" | "changed"> = { name: "", atMs: 0 };
  const cut = await attachment.points!.cut(
    () => {
      Object.assign(now, nameNow(clock));
      // Read the sizes at the instant: a vbd may grow until then.
      sizes = domain.vbds.map((_, vbd) => attachment.store(vbd).sizeBytes);
      copies.collect();
      const earlier =
        since === undefined ? undefined : slots.map((slot) => copies.of(slot, since)).find(Boolean);
      if (earlier !== undefined) now.changed = earlier.blocks.map((blocks) => blocks.clone());
      const count = cutsTaken.get(copies) ?? 0;
      cutsTaken.set(copies, count + 1);
      const blocks = sizes.map((sizeBytes) => new BlockBitmap(blockCountOf(sizeBytes)));
      copies.note(slots[count % MARKS_MAX]!, { state: now.name, blocks });
      return sizes.map((sizeBytes) => BlockBitmap.full(blockCountOf(sizeBytes)));
    },
    (vbd) => ({ file: paths.asideFile(domain.id, domain.vbds[vbd]!.name), maxBytes }),
  );
  const vbds = domain.vbds.map(({ name }, vbd) => ({ name, store: new CutView(cut, vbd, sizes[vbd]!) }));
  return { ...now, domain, vbds, cut };
}

/** Opens the files of a domain that is off. Reads fail once the domain or another program has written to them. */
export async function restingInstant(parts: OwnInstantParts, domain: DomainRecord): Promise<Instant> {
  const vbds: Instant["vbds"][number][] = [];
  const close = async (): Promise<void> => void (await Promise.all(vbds.map(({ store }) => store.close())));
  try {
    for (const vbd of await parts.domains.vbds.filesOf(domain)) {
      const asOpened = await lastChangeOf(vbd.path);
      vbds.push({
        name: vbd.name,
        store: new RestingView(openCopy(vbd, { readOnly: true }), vbd.path, asOpened),
      });
    }
  } catch (error) {
    await close();
    throw error;
  }
  return { ...nameNow(parts.clock), domain, vbds, close };
}

/** The name has a random part, so that `since` can never match a different instant of the same second. */
function nameNow(clock: Clock): { name: string; atMs: number } {
  const atMs = Math.round(clock.wallMs());
  const time = new Date(atMs).toISOString().slice(0, 19).replaceAll(/[-:]/g, "");
  return { name: `${time}-${randomBytes(3).toString("hex")}`, atMs };
}

class CutView extends ReadOnlyStore {
  readonly #cut: DomainCut;
  readonly #vbd: number;

  constructor(cut: DomainCut, vbd: number, sizeBytes: number) {
    super(sizeBytes);
    this.#cut = cut;
    this.#vbd = vbd;
  }

  read(offset: number, target: Uint8Array): Completion {
    return this.#cut.read(this.#vbd, offset, target);
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    return this.#cut.extents(this.#vbd, offset, length);
  }

  async close(): Promise<void> {}
}

class RestingView extends ReadOnlyStore {
  readonly #file: BlockStore;
  readonly #path: string;
  readonly #asOpened: string;

  constructor(file: BlockStore, path: string, asOpened: string) {
    super(file.sizeBytes);
    this.#file = file;
    this.#path = path;
    this.#asOpened = asOpened;
  }

  async read(offset: number, target: Uint8Array, purpose?: "bulk"): Promise<void> {
    await this.#file.read(offset, target, purpose);
    await this.#refuseChanged();
  }

  async extents(offset: number, length: number): Promise<Awaited<ReturnType<BlockStore["extents"]>>> {
    const extents = await this.#file.extents(offset, length);
    await this.#refuseChanged();
    return extents;
  }

  close(): Promise<void> {
    return this.#file.close();
  }

  async #refuseChanged(): Promise<void> {
    if ((await lastChangeOf(this.#path)) === this.#asOpened) return;
    throw new Error(`the domain was started, or another program has written to ${this.#path}`);
  }
}
