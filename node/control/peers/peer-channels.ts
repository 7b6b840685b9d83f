/**
 * Keeps one long-lived channel with each host, for one gossip protocol. This host opens a channel when it has a frame
 * to send. It reads from every channel, also from those that other hosts have opened.
 *
 * A slow host never blocks this one or fills its memory: frames that a host does not take in time are dropped, and
 * gossip repairs the loss.
 */

import { messageOf, toError } from "../../../protocol/errors.ts";
import type { Log } from "../../system/log.ts";
import { NetworkError } from "../../transport/errors.ts";
import type { Channel, Network } from "../../transport/network.ts";
import type { Links } from "./links.ts";

export type PeerChannelsDeps = { network: Network; links: Links; log: Log };

export type PeerChannelsOptions = {
  protocol: string;
  /** Whether the host is a member of the cluster. Frames from other hosts are ignored. */
  isMember(host: string): boolean;
  /** Handles a frame from the host. If it throws, the channel ends and the log names the host. */
  onFrame(host: string, frame: Uint8Array): void;
  /** Called when the first channel with the host opens. */
  onOpen(host: string): void;
  /** Called when the channel with the host was lost, or could not be opened. */
  onLost(host: string): void;
  openTimeoutMs: number;
  /** Maximum number of frames accepted from one host in a second; the rest is dropped. */
  framesPerSecondMax: number;
  /**
   * Maximum number of frames that wait for a host that is being dialled or does not read. The oldest is dropped first.
   */
  queueFramesMax: number;
  queueSizeMax: number;
};

type Peer = {
  channel: Channel | undefined;
  isPumping: boolean;
  queue: Uint8Array[];
  queuedSize: number;
  second: number;
  frames: number;
};

export class PeerChannels {
  readonly #deps: PeerChannelsDeps;
  readonly #options: PeerChannelsOptions;
  readonly #peers = new Map<string, Peer>();
  readonly #stopped = new AbortController();

  constructor(deps: PeerChannelsDeps, options: PeerChannelsOptions) {
    this.#deps = deps;
    this.#options = options;
  }

  /** Registers the handler of channels that other hosts open. Call it before the network starts. */
  async serve(): Promise<void> {
    await this.#deps.network.handle(this.#options.protocol, async (channel) => {
      if (!this.#options.isMember(channel.peer)) throw new Error("not a member");
      this.#adopt(channel);
      await this.#read(channel).catch((error: unknown) => {
        // Ignore lost connections, which are normal. Throw other errors, which break the protocol, so that
        // they are logged.
        if (!(error instanceof NetworkError) && !this.#stopped.signal.aborted) throw error;
      });
    });
  }

  /** Sends a frame to the host. The frame may be lost. */
  send(host: string, frame: Uint8Array): void {
    if (this.#stopped.signal.aborted || !this.#options.isMember(host)) return;
    const peer = this.#peerOf(host);
    if (peer.channel === undefined && !peer.isPumping && !this.#isReachable(host)) return;
    peer.queue.push(frame);
    peer.queuedSize += frame.length;
    const { queueFramesMax, queueSizeMax } = this.#options;
    while (peer.queue.length > queueFramesMax || peer.queuedSize > queueSizeMax) {
      peer.queuedSize -= peer.queue.shift()?.length ?? 0;
    }
    if (!peer.isPumping) void this.#pump(host, peer);
  }

  isOpen(host: string): boolean {
    return this.#peers.get(host)?.channel !== undefined;
  }

  /** Closes the channel with the host, and drops the frames that wait for it. */
  drop(host: string): void {
    const peer = this.#peers.get(host);
    if (peer === undefined) return;
    clear(peer);
    peer.channel?.abort(new Error("this host closed the channel"));
    peer.channel = undefined;
  }

  stop(): void {
    this.#stopped.abort(new Error("this host's daemon is stopping"));
    for (const { channel } of this.#peers.values()) void channel?.close().catch(() => undefined);
    this.#peers.clear();
  }

  #isReachable(host: string): boolean {
    const { links } = this.#deps;
    return links.existing(host, this.#options.protocol) !== undefined || links.isDue(host);
  }

  /** Sends the waiting frames one after the other. Never rejects. */
  async #pump(host: string, peer: Peer): Promise<void> {
    peer.isPumping = true;
    try {
      while (peer.queue.length > 0) {
        const channel = peer.channel ?? (await this.#open(host));
        const frame = peer.queue.shift();
        if (frame === undefined) continue;
        peer.queuedSize -= frame.length;
        await channel.send(frame, this.#stopped.signal);
      }
    } catch (error) {
      clear(peer);
      if (this.#stopped.signal.aborted) return;
      this.#deps.log.debug("peer is not told", { peer: host, reason: messageOf(error) });
      if (peer.channel === undefined) this.#options.onLost(host);
    } finally {
      peer.isPumping = false;
    }
  }

  async #open(host: string): Promise<Channel> {
    const { protocol, openTimeoutMs } = this.#options;
    const signal = AbortSignal.any([AbortSignal.timeout(openTimeoutMs), this.#stopped.signal]);
    const connection = await this.#deps.links.connect(host, protocol, signal);
    const known = this.#peers.get(host)?.channel;
    if (known !== undefined) return known;
    const channel = await connection.open(protocol, signal);
    void this.#read(channel).catch(() => undefined);
    this.#adopt(channel);
    return channel;
  }

  #adopt(channel: Channel): void {
    if (this.#peerOf(channel.peer).channel === undefined) this.#answerOn(channel);
  }

  /**
   * Sends further frames on the channel that the host used last. If two daemons run with the same key, each has a
   * channel of its own, and both need the answers.
   */
  #answerOn(channel: Channel): void {
    const peer = this.#peerOf(channel.peer);
    const isFirst = peer.channel === undefined;
    peer.channel = channel;
    if (isFirst) this.#options.onOpen(channel.peer);
  }

  /** Reads until the channel ends. Rejects when the peer broke the protocol. */
  async #read(channel: Channel): Promise<void> {
    const host = channel.peer;
    try {
      for await (const frame of channel.frames(this.#stopped.signal)) {
        if (this.#isFlood(host)) continue;
        this.#answerOn(channel);
        this.#options.onFrame(host, frame);
      }
      await channel.close(AbortSignal.timeout(this.#options.openTimeoutMs));
    } catch (error) {
      channel.abort(toError(error));
      throw error;
    } finally {
      const peer = this.#peers.get(host);
      if (peer?.channel === channel) {
        peer.channel = undefined;
        if (!this.#stopped.signal.aborted) this.#options.onLost(host);
      }
    }
  }

  #isFlood(host: string): boolean {
    const peer = this.#peerOf(host);
    const second = Math.floor(performance.now() / 1000);
    if (peer.second !== second) {
      peer.second = second;
      peer.frames = 0;
    }
    peer.frames += 1;
    const { framesPerSecondMax, protocol } = this.#options;
    if (peer.frames === framesPerSecondMax + 1) {
      this.#deps.log.warn("a member sends too many messages, so some are dropped", { peer: host, protocol });
    }
    return peer.frames > framesPerSecondMax;
  }

  #peerOf(host: string): Peer {
    const known = this.#peers.get(host);
    if (known !== undefined) return known;
    const peer: Peer = {
      channel: undefined,
      isPumping: false,
      queue: [],
      queuedSize: 0,
      second: 0,
      frames: 0,
    };
    this.#peers.set(host, peer);
    return peer;
  }
}

function clear(peer: Peer): void {
  peer.queue = [];
  peer.queuedSize = 0;
}
