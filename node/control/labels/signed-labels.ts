/**
 * The bytes of a label record: JSON, followed by its host's signature. Fields that this version does not know are
 * ignored, and stay in the bytes that are passed on.
 */

import { z } from "zod";
import { quietly } from "../../../protocol/errors.ts";
import type { LabelRecord } from "../../../protocol/labels.ts";
import { ITEM_ID_SIZE } from "../../../protocol/members/exchange.ts";
import { LabelSet, LabelWord } from "../../contract/schemas/labels.ts";
import { type HostSigner, hostVerifier } from "../../network/host-signer.ts";
import { sha256, verifyByHost } from "../../network/signing.ts";
import { decodeJson, encodeJson } from "../peers/request.ts";

export const LABELS_PURPOSE = "sojourn labels 1";
export const USER_LENGTH_MAX = 256;

const RECORD_SIZE_MAX = 8 << 10;
const SIGNATURE_SIZE = 64;

const Id = z.string().min(1).max(64);
/** A later time has no ISO form with a year of four digits. */
const TimeMs = z.int().min(0).max(Date.UTC(9999, 0));
const Signed = z.object({ host: Id, seq: TimeMs });

const Record = z.union([
  Signed.extend({
    ofHost: z.object({
      labels: LabelSet,
      maintenance: z
        .object({ sinceMs: TimeMs, by: z.string().max(USER_LENGTH_MAX), run: Id.exactOptional() })
        .exactOptional(),
    }),
  }),
  Signed.extend({
    domain: Id,
    revision: z.object({ generation: z.int().min(0), atMs: TimeMs }),
    ofDomain: z.object({
      labels: LabelSet,
      requires: LabelSet,
      group: LabelWord.exactOptional(),
      home: z.object({ host: Id, untilMs: TimeMs }).exactOptional(),
    }),
  }),
]);

/** `id`: the hash of `bytes`, by which two hosts compare their records. `subject`: the id of the VM, or of the host. */
export type SignedLabels = { record: LabelRecord; subject: string; bytes: Uint8Array; id: string };

const verify = hostVerifier(verifyByHost, LABELS_PURPOSE);

export function signLabels(record: LabelRecord, sign: HostSigner): SignedLabels {
  const body = encodeJson(record);
  return signedOf(record, Buffer.concat([body, sign(body)]));
}

/** Returns undefined if the bytes are no record. Does not check the signature. */
export function decodeLabels(bytes: Uint8Array): SignedLabels | undefined {
  if (bytes.length > RECORD_SIZE_MAX) return undefined;
  const record = quietly(() => Record.parse(decodeJson(bytes.subarray(0, -SIGNATURE_SIZE))));
  return record && signedOf(record, new Uint8Array(bytes));
}

export function isGenuine({ record, bytes }: SignedLabels): boolean {
  return verify(record.host, bytes.subarray(0, -SIGNATURE_SIZE), bytes.subarray(-SIGNATURE_SIZE));
}

function signedOf(record: LabelRecord, bytes: Uint8Array): SignedLabels {
  const subject = "domain" in record ? record.domain : record.host;
  return { record, subject, bytes, id: sha256(bytes).toString("hex", 0, ITEM_ID_SIZE) };
}
