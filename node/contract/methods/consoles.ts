/**
 * The RPC methods that carry a guest's console and its log to a user on another host. `logs` and `console` open a
 * stream, send one event, and answer when the stream has ended. The caller chooses the stream's id.
 */

import { z } from "zod";
import { reference } from "../fields.ts";
import { method, TO_NAMED_HOST, TO_OWNER } from "../method.ts";

const id = z.uuid();
const offset = z.int().min(0).describe("how many bytes came before");
const data = z.base64().max(128 << 10);
const Opened = z.strictObject({ domain: z.string(), name: z.string() });
const forwarded = { ...TO_NAMED_HOST, isRepeatable: true } as const;

export const consoleMethods = {
  logs: method({
    params: z.strictObject({
      id,
      domain: reference,
      tail: z.int().min(0).describe("only this many last lines").exactOptional(),
      follow: z.boolean().describe("go on until the caller disconnects").exactOptional(),
    }),
    event: Opened,
    result: Opened,
    audited: ["tail", "follow"],
    forwarded: TO_OWNER,
  }),
  console: method({
    params: z.strictObject({ id, domain: reference }),
    event: Opened,
    result: Opened,
    audited: [],
    forwarded: TO_OWNER,
  }),
  /** Waits for the stream's bytes from `offset` on, and drops those before it. `data` is absent at the stream's end. */
  "read-stream": method({
    params: z.strictObject({ id, offset }),
    result: z.strictObject({ data: data.exactOptional() }),
    audited: false,
    forwarded,
  }),
  /** Types on a console; without `data`, ends the input. The audit log has the console, but never its keys. */
  "write-stream": method({
    params: z.strictObject({ id, offset, data: data.exactOptional() }),
    result: z.strictObject({}),
    audited: false,
    forwarded,
  }),
};
