/** What the control process asks the data process for `export` and `import`. Bulk data takes a socket of its own. */

import type { Exported, Imported } from "../contract/api.ts";

export type CourierSide = {
  /** Opens a socket for one command, which has the file. Returns its path, for one of the other methods. */
  listen(): Promise<string>;
  /** Throws COURIER_STOPPED, COURIER_FILE, GUEST_AGENT, MIGRATION_BUSY. */
  export(
    socket: string,
    wish: { domain: string; cluster: string | undefined; quiesce: boolean },
  ): Promise<Exported>;
  /** Throws COURIER_STOPPED, COURIER_FILE, IMPORT_REFUSED. */
  import(socket: string, wish: { file: string; cluster: string | undefined }): Promise<Imported>;
};
