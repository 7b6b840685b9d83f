/**
 * The RPC methods for offline seeding, in which a replica travels in a file. The caller has the file open; `file` only
 * names it in messages and the audit log.
 */

import { z } from "zod";
import { path, reference } from "../fields.ts";
import { method } from "../method.ts";
import { Exported, FileSocket, Imported } from "../schemas/export.ts";

export const exportMethods = {
  /** Writes a snapshot of all disks of one of this host's VMs to the caller's file. */
  export: method({
    params: z.strictObject({ domain: reference, file: path, quiesce: z.boolean().exactOptional() }),
    event: FileSocket,
    result: Exported,
    audited: ["file", "quiesce"],
  }),
  /** Imports the caller's file as this host's replica of another host's VM. */
  import: method({
    params: z.strictObject({ file: path }),
    event: FileSocket,
    result: Imported,
    audited: ["file"],
  }),
};
