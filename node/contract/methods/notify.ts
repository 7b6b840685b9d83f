/** The RPC methods for the notify hook. */

import { z } from "zod";
import { noParams } from "../fields.ts";
import { method } from "../method.ts";

const Details = z.array(z.string()).readonly();

const NoticeRow = z.strictObject({
  key: z.string(),
  last: z
    .strictObject({ event: z.enum(["appeared", "ended"]), details: Details, ageMs: z.number().min(0) })
    .exactOptional(),
  isOpen: z.boolean().exactOptional(),
  isClaimed: z.boolean().exactOptional(),
  muted: Details.exactOptional(),
});

export const notifyMethods = {
  /** Lists the problems that this host has told, or is about to tell. */
  notices: method({
    params: noParams,
    result: z.array(NoticeRow).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Runs this host's notify hook with a test message. `failure`: why the hook did not succeed. */
  "notify-test": method({
    params: noParams,
    result: z.strictObject({ path: z.string(), failure: z.string().exactOptional() }),
    audited: [],
  }),
};
