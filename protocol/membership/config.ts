/**
 * Timings and limits of membership. The presets use the numbers of memberlist, HashiCorp's library (DefaultLANConfig
 * and DefaultWANConfig), so that published results can be compared. If memberlist lacks an option, the option's
 * comment says so.
 *
 * Hosts of one cluster should use the same timings, but need not: with different timings, they only come to different
 * judgements about who is alive.
 */

import { assert } from "../errors.ts";

export type MembershipConfig = {
  /**
   * A healthy host probes one member per interval; an unhealthy host waits up to `awarenessMax + 1` times as long.
   */
  readonly probeIntervalMs: number;
  /**
   * If a member does not answer a probe within this time, other hosts are asked to probe it too. They have until the
   * end of the interval.
   */
  readonly probeTimeoutMs: number;
  /** How many other hosts are asked to probe a member that did not answer us. */
  readonly indirectProbes: number;
  /**
   * Another host that probes a member for us reports after this time that it got no answer. If not even this report
   * arrives, our own network may be at fault.
   */
  readonly nackAfterMs: number;
  /**
   * The worst health score that a host can give itself; 0 is healthy. An unhealthy host waits longer for answers; if
   * this option is 0, it never does.
   */
  readonly awarenessMax: number;
  /** Shortest suspicion timeout, in probe intervals: this × max(1, log10(number of hosts)). */
  readonly suspicionMult: number;
  /**
   * If no other host confirms a suspicion, it lasts this many times longer than the shortest time. With 1,
   * confirmations change nothing.
   */
  readonly suspicionMaxMult: number;
  /** Whether a probe tells a suspected member of the suspicion, so that it can refute it at once. */
  readonly buddy: boolean;
  /**
   * When the hosts hear that a member is suspect, this many of them (on average) probe the member at once, out of
   * turn. Their results confirm or end the suspicion early. The memberlist library has no such option, so a small
   * cluster that uses it waits long for confirmations.
   */
  readonly secondLooks: number;
  /**
   * Whether a suspected member is warned once more before it is declared dead, if no other host suspects it. The
   * memberlist library has no such warning: a host that was cut off from the network declares the other members dead
   * when it is back.
   */
  readonly lastCall: boolean;

  readonly gossipIntervalMs: number;
  readonly gossipHosts: number;
  /** How often each host sends an update: this number × ceil(log10(number of hosts + 1)). */
  readonly retransmitMult: number;
  /** Dead members still get gossip for this long, so that one that is alive after all can refute its death. */
  readonly gossipToTheDeadMs: number;
  /**
   * One message has at most this many bytes of updates. memberlist's limit is lower, because its messages must fit a
   * datagram; ours travel on a stream.
   */
  readonly updatesSizeMax: number;

  /** Time between exchanges of the whole state with a random member; longer in clusters of over 32 hosts. */
  readonly exchangeIntervalMs: number;
  /** Time between exchanges with a dead member (as Serf does). This heals partitions that outlast gossip. */
  readonly reconnectIntervalMs: number;
  /** First delay before asking the seed hosts again. It doubles, up to the maximum, until a host sends its state. */
  readonly joinRetryMs: number;
  readonly joinRetryMaxMs: number;
  /** Minimum time between two state replies to one peer. More frequent requests are ignored. */
  readonly answerIntervalMs: number;

  /** This host answers accusations at most once in this time, so that an accuser cannot make it flood the cluster. */
  readonly refuteIntervalMs: number;
  /** This host announces changes of its name, addresses or free space at most once in this time. */
  readonly announceIntervalMs: number;
  /** A host that leaves the cluster stops after this time at the latest, even if not every member was told. */
  readonly leaveTimeoutMs: number;

  /** How long dead and left members stay in the list. Until then, hosts also try to reach the dead ones. */
  readonly forgetAfterMs: number;
  /**
   * After a dead or left member was removed from the list, the proof of its end is kept for this long. Until then, old
   * updates cannot make the member appear alive again.
   */
  readonly tombstoneMs: number;

  readonly membersMax: number;
  readonly tombstonesMax: number;
  /** Most probes that this host makes at a time on behalf of other hosts (`ping-request`). */
  readonly relaysMax: number;
  readonly seedsMax: number;
};

const HOUR_MS = 3_600_000;

export const LAN: MembershipConfig = {
  probeIntervalMs: 1000,
  probeTimeoutMs: 500,
  indirectProbes: 3,
  nackAfterMs: 400,
  awarenessMax: 7,
  suspicionMult: 4,
  suspicionMaxMult: 6,
  buddy: true,
  secondLooks: 4,
  lastCall: true,
  gossipIntervalMs: 200,
  gossipHosts: 3,
  retransmitMult: 4,
  gossipToTheDeadMs: 30_000,
  updatesSizeMax: 16 << 10,
  exchangeIntervalMs: 30_000,
  reconnectIntervalMs: 30_000,
  joinRetryMs: 1000,
  joinRetryMaxMs: 30_000,
  answerIntervalMs: 1000,
  refuteIntervalMs: 200,
  announceIntervalMs: 1000,
  leaveTimeoutMs: 5000,
  forgetAfterMs: 24 * HOUR_MS,
  tombstoneMs: 7 * 24 * HOUR_MS,
  membersMax: 4096,
  tombstonesMax: 4096,
  relaysMax: 256,
  seedsMax: 64,
};

export const WAN: MembershipConfig = {
  ...LAN,
  probeIntervalMs: 5000,
  probeTimeoutMs: 3000,
  // Indirect probes begin 3 s into the interval, with 2 s left. So a nack after 1.5 s arrives in time.
  nackAfterMs: 1500,
  suspicionMult: 6,
  gossipIntervalMs: 500,
  gossipHosts: 4,
  gossipToTheDeadMs: 60_000,
  exchangeIntervalMs: 60_000,
  joinRetryMs: 3000,
  refuteIntervalMs: 500,
  announceIntervalMs: 5000,
  leaveTimeoutMs: 15_000,
};

/** Checks that the options fit together. A wrong combination is a mistake in this program, so an assertion fails. */
export function checkConfig(config: MembershipConfig): void {
  for (const [name, value] of Object.entries(config)) {
    assert(
      typeof value === "boolean" || (Number.isFinite(value) && value >= 0),
      `${name} is not a number from 0`,
    );
  }
  assert(config.probeTimeoutMs < config.probeIntervalMs, "no time for indirect probes");
  assert(config.nackAfterMs < config.probeIntervalMs - config.probeTimeoutMs, "nacks come too late");
  assert(config.suspicionMult >= 1 && config.suspicionMaxMult >= 1, "suspicions end at once");
  assert(config.gossipIntervalMs > 0 && config.gossipHosts > 0, "nothing is gossiped");
  assert(config.membersMax > 0, "no room for members");
}
