/** The questions about copies that travel in a file. The caller has the file; `file` only names it in messages and the audit log. */

import { z } from "zod";
import { path, reference } from "../fields.ts";
import { question } from "../method.ts";
import { Exported, FileSocket, Imported } from "../schemas/courier.ts";

export const courierQuestions = {
  /** Writes all disks of one of this host's domains, as they are at one instant, to the caller's file. */
  export: question({
    params: z.strictObject({ domain: reference, file: path, quiesce: z.boolean().exactOptional() }),
    event: FileSocket,
    result: Exported,
    audited: ["file", "quiesce"],
  }),
  /** Makes the caller's file this host's copy of another host's domain. */
  import: question({
    params: z.strictObject({ file: path }),
    event: FileSocket,
    result: Imported,
    audited: ["file"],
  }),
};
