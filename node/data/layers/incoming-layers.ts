/** Receives the layers that this host lacks for another host's VM: see layer-wire.ts. */

import { existsSync } from "node:fs";
import { open } from "node:fs/promises";
import { dirname } from "node:path";
import { badField } from "../../../protocol/bytes.ts";
import { diskLayersOf, type Layer, layerName } from "../../../protocol/layers.ts";
import { LAYERS_PROTOCOL } from "../../../protocol/limits.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import { qcow2Names } from "../../../protocol/qcow2-names.ts";
import { isZero } from "../../../storage/blocks/digests.ts";
import { type LayerWriter, partOf, WrongLayer } from "../../../storage/blocks/layer-file.ts";
import { occupiedBytes } from "../../../storage/files/path-size.ts";
import { NodeError } from "../../errors/errors.ts";
import { refusalOf } from "../../errors/peer-words.ts";
import type { Log } from "../../system/log.ts";
import type { Channel, Network } from "../../transport/network.ts";
import { type CopiesDeps, examineCopies, refuseUnsafeNames } from "../domains/copies/copies.ts";
import { fileAtDepth } from "../domains/copies/other-forms.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Placed } from "../domains/layers/layer-store.ts";
import { BulkConnection } from "../transfer/connection.ts";
import { decodePiece } from "../transfer/packing/piece.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import { type ServingDeps, serveLayers } from "./layer-fetch.ts";
import { type Answer, decodeJson, encodeJson, Offer } from "./layer-wire.ts";
import { chunkDigests, chunksFrom, readChunk } from "./similar-file.ts";

export type IncomingLayersDeps = Omit<CopiesDeps, "room"> &
  ServingDeps & {
    domains: Pick<HostDomains, "layers" | "hypervisorFor">;
    room: ReceptionRoom;
    link: { stallTimeoutMs: number };
    log: Log;
  };

type Piece = Awaited<ReturnType<typeof decodePiece>>;

/** At most this many senders are served at once. Others lose their connection, and try again. */
const SESSIONS_MAX = 64;
const OFFER_TIMEOUT_MS = 60_000;

/** Registers the handlers that receive layers and serve them to other hosts. Call this before the network starts. */
export async function receiveLayers(
  network: Pick<Network, "handle">,
  deps: IncomingLayersDeps,
): Promise<void> {
  await serveLayers(network, deps);
  let sessions = 0;
  return network.handle(LAYERS_PROTOCOL, async (channel, connection) => {
    if (sessions >= SESSIONS_MAX) throw new Error("too many hosts are sending base images or CDs at once");
    sessions += 1;
    try {
      const bulk = new BulkConnection(connection, deps);
      await new LayerReception(deps, channel).run(bulk);
    } finally {
      sessions -= 1;
    }
  });
}

class LayerReception {
  readonly #deps: IncomingLayersDeps;
  readonly #channel: Channel;
  readonly #frames: AsyncGenerator<Uint8Array>;

  constructor(deps: IncomingLayersDeps, channel: Channel) {
    this.#deps = deps;
    this.#channel = channel;
    this.#frames = channel.frames();
  }

  async run(bulk: BulkConnection): Promise<void> {
    const channel = this.#channel;
    // A session whose link is cut must end, because the next one waits for its layer.
    bulk.onStall = (error) => channel.abort(error);
    try {
      const answer = await this.#receiveAll().then(
        (): Answer => ({ type: "done" }),
        (error: unknown): Answer => ({ type: "refuse", ...refusalOf(error) }),
      );
      await this.#answer(answer);
      await channel.close();
      await this.#untilSenderLeaves();
    } finally {
      await bulk.release();
    }
  }

  /** Discards incoming pieces until the sender disconnects. Closing first could lose our last answer. */
  async #untilSenderLeaves(): Promise<void> {
    try {
      for await (const _piece of this.#frames);
    } catch {
      // The sender closes the connection when it has read that answer.
    }
  }

  async #receiveAll(): Promise<void> {
    const { offer, domain } = await this.#readOffer();
    await this.#deps.domains.layers.whileArriving(domain.id, () => this.#receiveFor(domain, offer));
  }

  async #receiveFor(domain: DomainDescription, offer: Offer): Promise<void> {
    const { layers } = this.#deps.domains;
    const lacked = await layers.lackedBy(domain);
    const spaceOf = ({ sha256, sizeBytes }: Layer): number =>
      Math.min(sizeBytes, offer.spaces.find((space) => space.sha256 === sha256)?.bytes ?? sizeBytes);
    const needed = await layers.neededBy(domain, undefined, { isArriving: true });
    const coming = lacked.map((layer) => needed.find((placed) => placed.layer.sha256 === layer.sha256)!);
    if (coming.length > 0) {
      const bytes = coming.reduce((sum, placed) => sum + restOf(placed, spaceOf(placed.layer)), 0);
      await this.#refuseMigration(domain, offer.migration, bytes);
    }
    await this.#answer({ type: "lacks", bytes: lacked.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0) });
    await layers.claim(domain.id, needed);
    for (const placed of needed) {
      try {
        await layers.store.exclusive(placed.path, async () => {
          if (await layers.store.put(placed)) return;
          await this.#receive(
            placed,
            spaceOf(placed.layer),
            await this.#similarTo(placed.layer, domain, offer),
          );
        });
      } catch (error) {
        if (!(error instanceof WrongLayer)) throw error;
        const reason = `${layerName(placed.layer)} could not be stored: ${error.message}`;
        throw new NodeError("PEER_MISBEHAVED", { reason });
      }
    }
  }

  async #readOffer(): Promise<{ offer: Offer; domain: DomainDescription }> {
    const late = setTimeout(
      () =>
        this.#channel.abort(
          new Error("the other host did not say which base images or CDs it wants to send"),
        ),
      OFFER_TIMEOUT_MS,
    );
    try {
      const offer = decodeJson(Offer, await this.#next());
      const domain = { ...offer.domain, config: Buffer.from(await this.#next()).toString() };
      refuseUnsafeNames(domain);
      this.#deps.domains.hypervisorFor(domain);
      // Refuse a layer that names no qcow2 disk of the VM, because the disk's name decides where the layer is stored.
      const images = domain.vbds.map(({ name }) => name).filter((name) => qcow2Names(domain).includes(name));
      if (diskLayersOf(domain).some(({ disk }) => !images.includes(disk)))
        throw new NodeError("PEER_MISBEHAVED", {
          reason: "a base image belongs to none of the VM's qcow2 images",
        });
      return { offer, domain };
    } finally {
      clearTimeout(late);
    }
  }

  /** Throws if this host would refuse the migration that follows, so that no layer travels in vain. */
  async #refuseMigration(
    domain: DomainDescription,
    migration: Offer["migration"],
    layerBytes: number,
  ): Promise<void> {
    if (migration === undefined) return;
    await examineCopies(this.#deps, {
      ...migration,
      bytesNeeded: migration.bytesNeeded + layerBytes,
      domain,
      source: this.#channel.peer,
      hypervisor: this.#deps.domains.hypervisorFor(domain),
    });
  }

  /** Returns a file of this host's copy of the VM that is probably much like the layer. */
  async #similarTo(
    { sha256 }: Layer,
    domain: DomainDescription,
    { compares, migration }: Offer,
  ): Promise<string | undefined> {
    const { metadata, control, self } = this.#deps;
    const known = await metadata.domains.get(domain.id);
    const layer = diskLayersOf(domain).find((each) => each.sha256 === sha256);
    if (!compares || layer === undefined || known === undefined || known.owner === self) return undefined;
    // Digests tell what a disk contains, so only the VM's owner gets them.
    const owner = this.#channel.peer;
    const isOwner =
      known.owner === owner ||
      (migration !== undefined &&
        (await control.doubtOfArrival(domain.id, { owner, generation: migration.generation })) === undefined);
    const depth = diskLayersOf(domain, layer.disk)
      .toReversed()
      .findIndex((each) => each.sha256 === sha256);
    return isOwner ? fileAtDepth(metadata, known, { ...layer, depth }) : undefined;
  }

  async #receive(placed: Placed, spaceBytes: number, similar: string | undefined): Promise<void> {
    const { domains, log } = this.#deps;
    const { path, layer } = placed;
    const isResumed = existsSync(partOf(path));
    try {
      await domains.layers.store.write(placed, (writer) => this.#fill(writer, placed, spaceBytes, similar));
    } catch (error) {
      if (!(error instanceof WrongLayer) || (!isResumed && similar === undefined)) throw error;
      // A loss of power may have damaged the part that an earlier attempt has left, or the similar file has changed.
      log.warn("a base image or CD is damaged after a resumed transfer, and is received again", {
        path,
        reason: error.message,
      });
      await domains.layers.store.write(placed, (writer) => this.#fill(writer, placed, spaceBytes));
    }
    log.info("a layer has arrived", { path, sizeBytes: layer.sizeBytes, from: this.#channel.peer });
  }

  async #fill(writer: LayerWriter, placed: Placed, spaceBytes: number, similar?: string): Promise<void> {
    const { room } = this.#deps;
    const folder = dirname(placed.path);
    await room.demand(restOf(placed, spaceBytes), { folder });
    // The sender's figure may be wrong, and others use the same file system, so also measure what arrives.
    const meter = room.meter({ folder });
    const pieces =
      similar === undefined
        ? this.#pieces(writer, placed.layer)
        : this.#compared(writer, placed.layer, similar);
    for await (const { bytes, isHole } of pieces) {
      if (!isHole && !meter.take(bytes.length)) await room.demand(bytes.length, { folder });
      await writer.write(bytes);
    }
  }

  /** Asks for the rest of the layer. The caller writes each piece before it takes the next. */
  async *#pieces(writer: LayerWriter, { sha256 }: Layer): AsyncGenerator<Piece> {
    await this.#answer({ type: "want", sha256, offset: writer.offset });
    while (!writer.isComplete) yield decodePiece(await this.#next());
  }

  /** Like `#pieces`, but asks only for the chunks in which the layer differs from the file `similar`. */
  async *#compared(
    writer: LayerWriter,
    { sha256, sizeBytes }: Layer,
    similar: string,
  ): AsyncGenerator<Piece> {
    const file = await open(similar, "r");
    try {
      while (!writer.isComplete) {
        const chunks = chunksFrom(writer.offset, sizeBytes);
        const digests = Buffer.concat(await chunkDigests(file, chunks)).toString("base64");
        await this.#answer({ type: "compare", sha256, offset: writer.offset, digests });
        const differs = Buffer.from(await this.#next());
        if (differs.length !== chunks.length)
          throw badField("compare", "the answer's length does not match the number of chunks");
        for (const [index, chunk] of chunks.entries()) {
          const bytes = differs[index] === 0 ? await readChunk(file, chunk) : undefined;
          yield bytes === undefined ? decodePiece(await this.#next()) : { bytes, isHole: isZero(bytes) };
        }
      }
    } finally {
      await file.close();
    }
  }

  async #next(): Promise<Uint8Array> {
    const { done, value } = await this.#frames.next();
    if (done) throw badField("layers", "the sender closed the connection before the transfer was complete");
    return value;
  }

  #answer(answer: Answer): Promise<void> {
    return this.#channel.send(encodeJson(answer));
  }
}

/** Returns how much more space the layer needs than its temporary file has. */
function restOf({ path }: Placed, spaceBytes: number): number {
  const part = partOf(path);
  return Math.max(0, spaceBytes - (existsSync(part) ? occupiedBytes(part) : 0));
}
