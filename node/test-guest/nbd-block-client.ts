/** Connects a guest process to a virtual disk: our NBD export on a unix socket. Reconnects without a time limit. */

import type { VbdAttachment } from "../hypervisors/hypervisor.ts";
import type { BlockClient } from "./guest-runner.ts";
import { ReconnectingNbdClient } from "./reconnecting-client.ts";

export function connectVbd({ name, sizeBytes, socketPath, exportName }: VbdAttachment): BlockClient {
  let isReported = false;
  return new ReconnectingNbdClient(
    { unixPath: socketPath },
    {
      exportName,
      sizeBytes,
      onStateChange: ({ state, error }) => {
        // Log only once per outage, which may last for days.
        if (error && !isReported) console.error(`vbd ${name} ${state}: ${error.message}`);
        if (state === "connected" && isReported) console.error(`vbd ${name} is connected again`);
        isReported = error !== undefined;
      },
    },
  );
}
