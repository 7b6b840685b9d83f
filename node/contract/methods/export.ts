/** The questions about copies that travel in a file. The caller has the file; `file` only names it in messages and the audit log. */

import { z } from "zod";
import { path, reference } from "../fields.ts";
import { method } from "../method.ts";
import { Exported, FileSocket, Imported } from "../schemas/export.ts";

export const exportMethods = {
  /** Writes all disks of one of this host's domains, as they are at one instant, to the caller's file. */
  export: method({
    params: z.strictObject({ domain: reference, file: path, quiesce: z.boolean().exactOptional() }),
    event: FileSocket,
    result: Exported,
    audited: ["file", "quiesce"],
  }),
  /** Makes the caller's file this host's copy of another host's domain. */
  import: method({
    params: z.strictObject({ file: path }),
    event: FileSocket,
    result: Imported,
    audited: ["file"],
  }),
};
