/**
 * The methods of the data process for `export` and `import` (offline seeding). The disks' data goes over a separate
 * socket.
 */

import type { Exported, Imported } from "../contract/api.ts";

export type SeedingSide = {
  /** Opens a socket over which one command sends or receives the file. Returns its path, for `export` or `import`. */
  listen(): Promise<string>;
  /** Sends a copy of the VM over `socket`. Throws COURIER_STOPPED, COURIER_FILE, GUEST_AGENT, MIGRATION_BUSY. */
  export(
    socket: string,
    request: { domain: string; cluster: string | undefined; quiesce: boolean },
  ): Promise<Exported>;
  /** Receives an exported copy over `socket`. Throws COURIER_STOPPED, COURIER_FILE, IMPORT_REFUSED. */
  import(socket: string, request: { file: string; cluster: string | undefined }): Promise<Imported>;
};
