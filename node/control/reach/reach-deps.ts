/** What the files of this folder need from the rest of the control process. */

import type { MemberStatus } from "../../../protocol/membership/messages.ts";
import type { NodeConfig } from "../../config/config.ts";
import type { MeetingSide } from "../../ipc/meeting-side.ts";
import type { Clock } from "../../system/clock.ts";
import type { Log } from "../../system/log.ts";
import type { KeyedNetwork } from "../../transport/key-ring.ts";
import type { MeetingPoint } from "../../transport/meeting/meeting-point.ts";
import type { Links } from "../peers/links.ts";

export type MeetingNetwork = KeyedNetwork & { readonly meetings: MeetingPoint };

export type ReachDeps = {
  network: MeetingNetwork;
  links: Links;
  clock: Clock;
  log: Log;
  /** The data process's side of hole punching and relaying. */
  data(): MeetingSide;
  /** The multiaddrs at which other hosts reach the data process. */
  dataAddresses(): readonly string[];
  /** All members but this host. */
  members(): readonly string[];
  nameOf(host: string): string;
  /** What membership knows of the host; undefined if it has not heard of it. */
  viewOf(host: string): { status: MemberStatus; rttMs: number | undefined } | undefined;
};

export type ReachOptions = {
  relay: NodeConfig["relay"];
  /** The file with the count of relayed bytes. */
  usageFile: string;
  /** How long one address may take to answer. */
  dialTimeoutMs: number;
  /** Timeout for requests that arrange a rendezvous at a relay. */
  askTimeoutMs: number;
};
