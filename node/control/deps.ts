/** The dependencies that most parts of the control process share. Each part names those that it uses. */

import type { Metadata } from "../../storage/metadata/metadata.ts";
import type { Clock } from "../system/clock.ts";
import type { Log } from "../system/log.ts";

type Shared = {
  /** This host's id. */
  self: string;
  hostName: string;
  metadata: Metadata;
  clock: Clock;
  log: Log;
};

export type ControlDeps<Used extends keyof Shared> = Pick<Shared, Used>;
