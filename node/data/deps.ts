/** The dependencies that most parts of the data process share. Each part names those that it uses. */

import type { Metadata } from "../../storage/metadata/metadata.ts";
import type { HostPaths } from "../config/host-paths.ts";
import type { FaultPoints } from "../errors/fault-points.ts";
import type { Clock } from "../system/clock.ts";
import type { Log } from "../system/log.ts";

type Shared = {
  /** This host's id. */
  self: string;
  hostName: string;
  metadata: Metadata;
  paths: HostPaths;
  clock: Clock;
  log: Log;
  faults: FaultPoints;
  /** Announces that a VM's record has changed, to this process and to the control process. */
  changed(domain: string): void;
};

export type DataDeps<Used extends keyof Shared = keyof Shared> = Pick<Shared, Used>;
