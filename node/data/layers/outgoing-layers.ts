/** Makes sure that another host has the layers of a VM, and sends those that it lacks: see layer-wire.ts. */

import { open } from "node:fs/promises";
import { badField } from "../../../protocol/bytes.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { layersOf, useOf } from "../../../protocol/layers.ts";
import { LAYERS_PROTOCOL } from "../../../protocol/limits.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import { PIECE_BYTES, piecesOf } from "../../../storage/blocks/layer-file.ts";
import { occupiedBytes } from "../../../storage/files/path-size.ts";
import { untilAborted } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Clock } from "../../system/clock.ts";
import type { Log } from "../../system/log.ts";
import type { Channel } from "../../transport/network.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { BulkConnection, type BulkDeps, LinkLost, retrying } from "../transfer/connection.ts";
import type { RateLimiter } from "../transfer/rate-limiter.ts";
import { Answer, decodeJson, encodeJson, type Offer } from "./layer-wire.ts";
import { chunkDigests, chunksFrom, DIGEST_BYTES, readChunk } from "./similar-file.ts";

export type OutgoingLayersDeps = BulkDeps & {
  addressOf(host: string): Promise<string>;
  domains: Pick<HostDomains, "layers">;
  clock: Clock;
  log: Log;
};

/**
 * `totalBytes`: the size of the layers that the host lacks. `doneBytes`: how much of that it has by now. `sentBytes`: what
 * this has taken on the link, after compression.
 */
export type LayerProgress = {
  totalBytes: number;
  doneBytes: number;
  sentBytes: number;
  isConnected: boolean;
};

export type LayerRequest = {
  /** The VM, with the settings that name the layers. This host must have them, but need not own the VM. */
  domain: DomainDescription;
  host: string;
  signal: AbortSignal;
  limiter: RateLimiter;
  migration?: Offer["migration"];
  /** By default, a lost link only pauses the transfer. With this, the transfer fails instead. */
  failsWithLink?: boolean;
  onProgress?(progress: LayerProgress): void;
};

/** `refused`: `code` is the host's error code. */
export type LayerOutcome =
  { kind: "there"; sentBytes: number } | { kind: "refused"; code: string; reason: string };

/**
 * Resolves when the host has the VM's layers, checked and on disk, where the VM needs them there. Makes no connection for
 * a VM without layers. Rejects with the signal's reason, with LAYER_MISSING or LAYER_DAMAGED, and with the network's
 * error if the host has never answered.
 */
export async function sendLayers(deps: OutgoingLayersDeps, request: LayerRequest): Promise<LayerOutcome> {
  if (layersOf(request.domain).length === 0) return { kind: "there", sentBytes: 0 };
  const { store } = deps.domains.layers;
  const sources = new Map<string, Source>();
  for (const layer of layersOf(request.domain)) {
    const missing = store.lackOf(request.domain.name, layer);
    sources.set(layer.sha256, { path: await store.find(layer), sizeBytes: layer.sizeBytes, missing });
  }
  const outcome = await new LayerSending(deps, request, sources).run();
  if (outcome.kind !== "refused" || outcome.code !== "PEER_MISBEHAVED") return outcome;
  // The host may have got wrong bytes. The next attempt takes another file, or throws LAYER_DAMAGED.
  for (const layer of layersOf(request.domain)) {
    const { path } = sources.get(layer.sha256)!;
    if (path === undefined || (await store.reread({ layer, path }, request))) continue;
    if (store.sha256BeforeDamage(path) !== undefined) return sendLayers(deps, request);
    throw new NodeError("LAYER_CHANGED", { domain: request.domain.name, use: useOf(layer), path });
  }
  return outcome;
}

/**
 * A layer to send. `path`: undefined if this host lacks the layer. `missing` is thrown if the other host lacks it, too.
 */
type Source = { path: string | undefined; sizeBytes: number; missing: Error };

class LayerSending {
  readonly #deps: OutgoingLayersDeps;
  readonly #request: LayerRequest;
  readonly #sources: ReadonlyMap<string, Source>;
  #progress: LayerProgress = { totalBytes: 0, doneBytes: 0, sentBytes: 0, isConnected: false };
  #hasConnected = false;

  constructor(deps: OutgoingLayersDeps, request: LayerRequest, sources: ReadonlyMap<string, Source>) {
    this.#deps = deps;
    this.#request = request;
    this.#sources = sources;
  }

  async run(): Promise<LayerOutcome> {
    const { clock, link, log } = this.#deps;
    const { signal, domain, failsWithLink = false } = this.#request;
    const beganMs = clock.nowMs();
    const goesOnAfter = (error: unknown): boolean => {
      const isOfLink = error instanceof LinkLost || (error as { code?: string }).code?.startsWith("NETWORK_");
      const isInVain = !this.#hasConnected && clock.nowMs() - beganMs >= link.stallTimeoutMs;
      if (!isOfLink || isInVain || failsWithLink) return false;
      log.info("no link for layers", { domain: domain.id, reason: messageOf(error) });
      this.#tell({ isConnected: false });
      return true;
    };
    return retrying(() => this.#session(), { signal, goesOnAfter });
  }

  async #session(): Promise<LayerOutcome> {
    const address = await this.#deps.addressOf(this.#request.host).catch((cause: unknown) => {
      throw new LinkLost(messageOf(cause), { cause });
    });
    const bulk = await BulkConnection.dial(this.#deps, address, this.#request.signal);
    const signal = AbortSignal.any([this.#request.signal, bulk.signal]);
    try {
      const channel = await bulk.open(LAYERS_PROTOCOL, signal);
      this.#hasConnected = true;
      return await untilAborted(this.#talk(channel, bulk, signal), signal);
    } finally {
      await bulk.close();
    }
  }

  async #talk(channel: Channel, bulk: BulkConnection, signal: AbortSignal): Promise<LayerOutcome> {
    const {
      domain: { config, ...domain },
      migration,
    } = this.#request;
    const spaces = [...this.#sources].flatMap(([sha256, { path }]) =>
      path === undefined ? [] : { sha256, bytes: occupiedBytes(path) },
    );
    await channel.send(
      encodeJson({ domain: { ...domain, vbds: [...domain.vbds] }, spaces, migration, compares: true }),
      signal,
    );
    await channel.send(Buffer.from(config), signal);
    let sending: Promise<void> = Promise.resolve();
    const failed = new AbortController();
    // Read on while a layer is sent: the host may refuse at any time, for example when its disk is full.
    for await (const frame of channel.frames(AbortSignal.any([signal, failed.signal]))) {
      const answer = decodeJson(Answer, frame);
      if (answer.type === "refuse") return { kind: "refused", code: answer.code, reason: answer.reason };
      await sending;
      if (answer.type === "done") return { kind: "there", sentBytes: this.#progress.sentBytes };
      if (answer.type === "lacks") this.#tell({ totalBytes: answer.bytes, doneBytes: 0, isConnected: true });
      else if (answer.type === "compare")
        sending = this.#compare(answer, channel, bulk).catch((error) => failed.abort(error));
      else sending = this.#send(answer, channel, bulk).catch((error) => failed.abort(error));
    }
    throw new LinkLost("the other host has closed the connection");
  }

  async #send(
    { sha256, offset }: { sha256: string; offset: number },
    channel: Channel,
    bulk: BulkConnection,
  ): Promise<void> {
    const { limiter } = this.#request;
    const source = this.#sourceOf(sha256, offset);
    const pieceBytes = (): number => Math.min(PIECE_BYTES, limiter.pieceBytesMax);
    const { queue, pieces } = bulk.sender(channel, limiter);
    const { sentBytes } = this.#progress;
    let leftBytes = source.sizeBytes - offset;
    this.#tell({ doneBytes: this.#progress.doneBytes + offset });
    for await (const read of piecesOf({ path: source.path }, { offset, pieceBytes })) {
      if (leftBytes === 0) break;
      const piece = read.subarray(0, leftBytes);
      await pieces(piece);
      leftBytes -= piece.length;
      if (leftBytes === 0) await queue.drained();
      this.#tell({
        doneBytes: this.#progress.doneBytes + piece.length,
        sentBytes: sentBytes + queue.sentBytes,
      });
    }
    if (leftBytes > 0) throw new Error(`${source.path} became shorter while it was sent`);
  }

  /** Says which chunks differ from those of the host's similar file, and sends these. */
  async #compare(
    { sha256, offset, digests }: Extract<Answer, { type: "compare" }>,
    channel: Channel,
    bulk: BulkConnection,
  ): Promise<void> {
    const { path, sizeBytes } = this.#sourceOf(sha256, offset);
    const chunks = chunksFrom(offset, sizeBytes);
    const theirs = Buffer.from(digests, "base64");
    const file = await open(path, "r");
    try {
      const differs = (await chunkDigests(file, chunks)).map(
        (digest, index) => !digest.equals(theirs.subarray(index * DIGEST_BYTES, (index + 1) * DIGEST_BYTES)),
      );
      await channel.send(Uint8Array.from(differs, Number));
      const { queue, pieces } = bulk.sender(channel, this.#request.limiter);
      let { doneBytes, sentBytes } = this.#progress;
      for (const [index, chunk] of chunks.entries()) {
        const isLast = index === chunks.length - 1;
        if (differs[index]) await pieces(await readChunk(file, chunk));
        if (isLast) await queue.drained();
        doneBytes += chunk.length;
        if (differs[index] || isLast) this.#tell({ doneBytes, sentBytes: sentBytes + queue.sentBytes });
      }
    } finally {
      await file.close();
    }
  }

  #sourceOf(sha256: string, offset: number): { path: string; sizeBytes: number } {
    const source = this.#sources.get(sha256);
    if (source === undefined || offset > source.sizeBytes)
      throw badField("want", "the requested range is not in any base image or CD of the VM");
    if (source.path === undefined) throw source.missing;
    return { path: source.path, sizeBytes: source.sizeBytes };
  }

  #tell(change: Partial<LayerProgress>): void {
    this.#progress = { ...this.#progress, ...change };
    this.#request.onProgress?.(this.#progress);
  }
}
