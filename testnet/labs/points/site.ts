/** The two hosts of `npm run testnet -- points`, and what a run does to them. They are daemons of this machine, or nested Xen hosts. */

import type { FaultPoint } from "../../../node/errors/fault-points.ts";
import type { ClusterHost } from "../../harness/cluster.ts";

export type SiteHost = Pick<ClusterHost, "name" | "call">;

/** Watches a daemon from the moment at which it is made. */
export type DaemonWatch = {
  fired(step: FaultPoint): Promise<unknown>;
  /** Resolves when the daemon's processes have ended. */
  died(): Promise<unknown>;
};

export type Site<Host extends SiteHost> = {
  readonly hosts: readonly [Host, Host];
  /** A folder on this machine, which ends with the site. */
  readonly folder: string;
  /** Runs the command line on the host. */
  type(host: Host, words: readonly string[]): Promise<unknown>;
  /** Lets `write` make a file on one host. Returns its path on the other one. */
  carry(from: Host, to: Host, write: (path: string) => Promise<unknown>): Promise<string>;
  /** Copies files of the host into a folder on this machine, under their names. */
  fetch(host: Host, paths: readonly string[], folder: string): Promise<void>;
  watch(host: Host): Promise<DaemonWatch>;
  /** Starts the host's daemon, unless it runs. */
  start(host: Host): Promise<void>;
  /** Kills the host's daemon and its guests. */
  lose(host: Host): Promise<void>;
  link(how: "cut" | "heal"): Promise<void>;
  /** Waits until `look` returns true. */
  until(what: string, look: () => Promise<boolean>): Promise<unknown>;
  /** Resolves when each host believes that the other one is alive. */
  formed(): Promise<void>;
  /** Prints the last lines of the logs. */
  complain(): Promise<void>;
  stop(): Promise<void>;
};
