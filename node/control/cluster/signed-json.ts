/**
 * The bytes of a record that a host signs: JSON, followed by the signature. Fields that this version does not know are
 * ignored, and stay in the bytes that are passed on.
 */

import type { z } from "zod";
import { ITEM_ID_SIZE } from "../../../protocol/members/exchange.ts";
import { type HostSigner, hostVerifier } from "../../transport/host-signer.ts";
import { sha256, verifyByHost } from "../../transport/signing.ts";
import { decodeJson, encodeJson } from "../peers/request.ts";

export const RECORD_SIZE_MAX = 64 << 10;
export const SIGNATURE_SIZE = 64;

/** `id` is the hash of `bytes`, by which two hosts compare their records. */
export type Signed<R> = { record: R; bytes: Uint8Array; id: string };

export function signJson<R>(record: R, sign: HostSigner): Signed<R> {
  const body = encodeJson(record);
  const bytes = Buffer.concat([body, sign(body)]);
  return { record, bytes, id: itemIdOf(bytes) };
}

/** Returns a function that decodes and verifies a record. For an invalid one, it returns the kind of violation. */
export function signedJsonReader<R extends { host: string }>(
  schema: z.ZodType<R>,
  purpose: string,
): (bytes: Uint8Array) => Signed<R> | "malformed" | "forged" {
  const verify = hostVerifier(verifyByHost, purpose);
  return (bytes) => {
    const body = bytes.subarray(0, -SIGNATURE_SIZE);
    let record: R;
    try {
      record = schema.parse(decodeJson(body));
    } catch {
      return "malformed";
    }
    if (bytes.length > RECORD_SIZE_MAX) return "malformed";
    if (!verify(record.host, body, bytes.subarray(-SIGNATURE_SIZE))) return "forged";
    return { record, bytes: Uint8Array.from(bytes), id: itemIdOf(bytes) };
  };
}

export function itemIdOf(bytes: Uint8Array): string {
  return sha256(bytes).toString("hex", 0, ITEM_ID_SIZE);
}
