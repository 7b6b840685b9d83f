/** What the control process asks the data process for `export` and `import`. Bulk data takes a socket of its own. */

import type { Exported, Imported } from "../contract/api.ts";

export type CourierSide = {
  /** Opens a socket over which one command sends or receives the file. Returns its path, for `export` or `import`. */
  listen(): Promise<string>;
  /** Throws COURIER_STOPPED, COURIER_FILE, GUEST_AGENT, MIGRATION_BUSY. */
  export(
    socket: string,
    wish: { domain: string; cluster: string | undefined; quiesce: boolean },
  ): Promise<Exported>;
  /** Throws COURIER_STOPPED, COURIER_FILE, IMPORT_REFUSED. */
  import(socket: string, wish: { file: string; cluster: string | undefined }): Promise<Imported>;
};
