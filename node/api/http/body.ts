/** Reads the body of a request. */

import type { IncomingMessage } from "node:http";
import { HttpError } from "./problem.ts";

const BODY_SIZE_MAX = 64 << 10;

/** Reads a JSON body of at most 64 KiB. Throws HTTP_BODY_TYPE, HTTP_BODY_LARGE, HTTP_REQUEST. */
export async function readJson(incoming: IncomingMessage): Promise<unknown> {
  const { headers } = incoming;
  const type = headers["content-type"] ?? "";
  const isJson = /^application\/json\s*(?:;\s*charset="?utf-8"?\s*)?$/i.test(type);
  if (!isJson || headers["content-encoding"] !== undefined) {
    throw new HttpError(
      "HTTP_BODY_TYPE",
      "send it as Content-Type: application/json, in UTF-8, not compressed",
    );
  }
  const bytes = await read(incoming);
  try {
    return JSON.parse(new TextDecoder("utf-8", { fatal: true }).decode(bytes));
  } catch {
    throw new HttpError("HTTP_REQUEST", "the body is not JSON in UTF-8");
  }
}

/**
 * Reads the whole body. If the body is too large, reads the rest of it, too, and throws it away. If the server closed
 * the connection while the client still sends, the client could miss the answer.
 */
function read(incoming: IncomingMessage): Promise<Buffer> {
  return new Promise((resolve, reject) => {
    const chunks: Buffer[] = [];
    let sizeBytes = 0;
    incoming.on("data", (chunk: Buffer) => {
      sizeBytes += chunk.length;
      if (sizeBytes <= BODY_SIZE_MAX) chunks.push(chunk);
      else reject(new HttpError("HTTP_BODY_LARGE", `at most ${BODY_SIZE_MAX} bytes are read`));
    });
    incoming.once("end", () => resolve(Buffer.concat(chunks)));
    const cutShort = (): void => reject(new HttpError("HTTP_REQUEST", "the body ended early"));
    if (incoming.destroyed) cutShort();
    else incoming.once("close", cutShort);
  });
}
