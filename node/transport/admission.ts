/**
 * Decides which hosts may talk to this one: chooses the encrypters that both ends must pass, checks each proven
 * identity, and logs refused hosts.
 */

import { noise } from "@chainsafe/libp2p-noise";
import type { ConnectionGater, MultiaddrConnection, PeerId } from "@libp2p/interface";
import { HandshakeWatch } from "./dial-failure.ts";
import { type KeyRing, singleKey } from "./key-ring.ts";
import { keyedNoise, keyOf } from "./keyed-admission.ts";
import { nativeTls } from "./native-tls.ts";
import type { HostId } from "./network.ts";
import type { NetworkLog } from "./network-log.ts";

export type AdmissionOptions = {
  role: "control" | "data";
  /**
   * The cluster's secret and those of its invitations. Both ends of a connection must know the same secret before the
   * handshake. Each secret admits certain hosts only.
   */
  keys?: KeyRing;
  /** Used when `keys` is absent: one secret of at least 32 random bytes. A host that does not know it is refused. */
  prologueBytes?: Uint8Array;
  /**
   * Whether a host may connect. Called with the host's proven identity for each connection in either
   * direction, and again for each channel.
   */
  allowPeers?: (peer: HostId) => boolean;
  /** False makes a data network work without pipelines, as that of 0.6.0 does. */
  hasPipelines?: boolean;
};

type Connected = { timeline: object; remotePeer: PeerId };

export class Admission {
  readonly #options: AdmissionOptions;
  readonly #keys: KeyRing | undefined;
  readonly #refusals: RefusalLog;
  readonly #handshakes = new HandshakeWatch();

  constructor(log: NetworkLog, options: AdmissionOptions) {
    const { keys, prologueBytes, role } = options;
    this.#options = options;
    this.#keys = keys ?? (prologueBytes === undefined ? undefined : singleKey(prologueBytes));
    this.#refusals = new RefusalLog(log, role);
  }

  /**
   * The encryption to offer for a connection. Disk and memory data use TLS if both ends support it, because
   * it takes a quarter of the CPU time. Gossip uses Noise, which every host has.
   */
  encrypters() {
    const keys = this.#keys;
    const isData = this.#options.role === "data";
    const noises = keys === undefined ? noise() : keyedNoise(keys);
    const encrypters = isData
      ? [nativeTls({ ...(keys && { keys }), offersPipeline: this.#options.hasPipelines ?? true }), noises]
      : [noises];
    return encrypters.map((each) => this.#handshakes.watch(each));
  }

  gater(isStopping: () => boolean): ConnectionGater {
    const denies = (peer: PeerId, raw: MultiaddrConnection): boolean => {
      const key = keyOf(raw);
      if (key !== undefined) this.#keys?.noteHandshake?.(peer.toString(), key);
      const reason = isStopping()
        ? "this host's daemon is stopping"
        : this.refusal({ timeline: raw.timeline, remotePeer: peer });
      if (reason === undefined) return false;
      this.log({ peer: peer.toString(), address: raw.remoteAddr.toString(), reason });
      return true;
    };
    return {
      denyDialMultiaddr: () => false,
      denyDialPeer: (peer) => isStopping() || !this.#allows(peer),
      denyInboundEncryptedConnection: denies,
      denyOutboundEncryptedConnection: denies,
    };
  }

  /** Returns why the connection, or a channel of `protocol` on it, is refused; undefined if it is allowed. */
  refusal(connection: Connected, protocol?: string): string | undefined {
    const { remotePeer } = connection;
    if (!this.#allows(remotePeer)) return "not on the list of allowed hosts";
    if (this.#keys === undefined) return undefined;
    const key = keyOf(connection);
    if (key === undefined) return "the two hosts share no cluster secret or invitation";
    const reason = this.#keys.refusal(remotePeer.toString(), key);
    if (reason !== undefined) return reason;
    return protocol === undefined || key.allows(protocol) ? undefined : `its key does not allow ${protocol}`;
  }

  log(fields: { peer?: string; address?: string; reason: string }): void {
    this.#refusals.refused(fields);
  }

  /** Finds out why a dial failed: returns the handshake's own error, which libp2p hides. */
  outboundFailure(raw: MultiaddrConnection, error: unknown): Error {
    return this.#handshakes.failureOf(raw, error);
  }

  inboundFailed(raw: MultiaddrConnection, error: unknown): void {
    // Do not log the error if libp2p's connection gater has refused the connection. The gater has already logged the
    // refusal, with more detail.
    if (error instanceof Error && error.name === "ConnectionInterceptedError") return;
    const { message } = this.#handshakes.failureOf(raw, error);
    this.log({ address: raw.remoteAddr.toString(), reason: message });
  }

  #allows(peer: PeerId): boolean {
    return this.#options.allowPeers?.(peer.toString()) ?? true;
  }
}

const LINES_MAX = 20;
const PERIOD_MS = 10_000;

/**
 * Logs refused hosts and the reasons. Strangers could fill the log by dialling often, so the number of lines is
 * limited. The next line then tells how many refusals were left out.
 */
class RefusalLog {
  readonly #log: NetworkLog;
  readonly #role: string;
  #periodStart = 0;
  #lines = 0;
  #leftOut = 0;

  constructor(log: NetworkLog, role: string) {
    this.#log = log;
    this.#role = role;
  }

  refused(fields: { peer?: string; address?: string; reason: string }): void {
    const now = performance.now();
    if (now - this.#periodStart > PERIOD_MS) {
      this.#periodStart = now;
      this.#lines = 0;
    }
    if (this.#lines >= LINES_MAX) {
      this.#leftOut += 1;
      return;
    }
    this.#lines += 1;
    const leftOut = this.#leftOut === 0 ? {} : { refusedUnsaid: this.#leftOut };
    this.#leftOut = 0;
    this.#log.warn("refused", { role: this.#role, ...fields, ...leftOut });
  }
}
