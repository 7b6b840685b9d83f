/** The options of `XenHypervisor`, which the data process sets. */

import type { Log as HostLog } from "../../system/log.ts";
import type { QmpConnections } from "../qmp/qmp-connections.ts";
import type { XenHostOptions } from "./config.ts";

export type Log = Pick<HostLog, "info" | "warn">;

export type XenHypervisorOptions = {
  /** The folder that holds one folder per domain. */
  runDir: string;
  host: XenHostOptions;
  /** Shared with all other users of the domains' QEMUs. */
  qmp: QmpConnections;
  /**
   * `begin` moves a domain whose QEMU uses the vbds directly to our exports, because that QEMU's record of the
   * guest's writes is lost when it ends. After `end` the domain may leave our exports again while it runs. Neither
   * rejects.
   */
  window?: { begin(domain: string): Promise<unknown>; end(domain: string): Promise<void> };
  /**
   * True if a received domain may join a network that its settings do not name, such as `bridge:br0`. If this function is
   * absent, no such network is allowed.
   */
  mayJoin?(network: string): boolean;
  log?: Log;
  /** Called when a guest has ended or reboots. The domain's status tells which of the two. */
  onEnd?(domain: string): void;
};
