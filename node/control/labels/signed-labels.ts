/**
 * The bytes of a label record, which is signed JSON. Decoding and verifying are separate steps, because a daemon's start
 * has no time to verify thousands of stored records.
 */

import { z } from "zod";
import { quietly } from "../../../protocol/errors.ts";
import { LABELS_MAX, type LabelRecord } from "../../../protocol/labels.ts";
import { BackupTerms } from "../../contract/schemas/backup-schedules.ts";
import { LabelSet, LabelWord } from "../../contract/schemas/labels.ts";
import { type HostSigner, hostVerifier } from "../../transport/host-signer.ts";
import { verifyByHost } from "../../transport/signing.ts";
import { itemIdOf, SIGNATURE_SIZE, type Signed, signJson } from "../cluster/signed-json.ts";
import { decodeJson } from "../peers/request.ts";

export const LABELS_PURPOSE = "sojourn labels 1";
export const USER_LENGTH_MAX = 256;

const RECORD_SIZE_MAX = 8 << 10;

const Id = z.string().min(1).max(64);
/** A later time has no ISO form with a year of four digits. */
const TimeMs = z.int().min(0).max(Date.UTC(9999, 0));
const Head = z.object({ host: Id, seq: TimeMs });

const Flag = z.literal(true).exactOptional();
const Home = z.object({
  host: Id,
  untilMs: TimeMs,
  lacked: z.array(LabelWord).max(LABELS_MAX).exactOptional(),
  wasRunning: Flag,
  wasDrained: Flag,
  endsAtArrival: Flag,
});

const Backup = z.object({
  ...BackupTerms.shape,
  sinceMs: TimeMs,
  doneMs: TimeMs.exactOptional(),
  isOfAll: Flag,
});

const Record = z.union([
  Head.extend({
    ofHost: z.object({
      labels: LabelSet,
      maintenance: z
        .object({ sinceMs: TimeMs, by: z.string().max(USER_LENGTH_MAX), run: Id.exactOptional() })
        .exactOptional(),
    }),
  }),
  Head.extend({
    domain: Id,
    revision: z.object({ generation: z.int().min(0), atMs: TimeMs }),
    ofDomain: z.object({
      labels: LabelSet,
      requires: LabelSet,
      group: LabelWord.exactOptional(),
      home: Home.exactOptional(),
      earlierHome: Home.exactOptional(),
      backup: z.union([z.literal(["none", "unset"]), Backup]).exactOptional(),
    }),
  }),
]);

/** `subject`: the id of the VM, or of the host. */
export type SignedLabels = Signed<LabelRecord> & { subject: string };

const verify = hostVerifier(verifyByHost, LABELS_PURPOSE);

export function signLabels(record: LabelRecord, sign: HostSigner): SignedLabels {
  return withSubject(signJson(record, sign));
}

/** Returns undefined if the bytes are no record. Does not check the signature. */
export function decodeLabels(bytes: Uint8Array): SignedLabels | undefined {
  if (bytes.length > RECORD_SIZE_MAX) return undefined;
  const record = quietly(() => Record.parse(decodeJson(bytes.subarray(0, -SIGNATURE_SIZE))));
  return record && withSubject({ record, bytes: new Uint8Array(bytes), id: itemIdOf(bytes) });
}

export function isGenuine({ record, bytes }: SignedLabels): boolean {
  return verify(record.host, bytes.subarray(0, -SIGNATURE_SIZE), bytes.subarray(-SIGNATURE_SIZE));
}

function withSubject(signed: Signed<LabelRecord>): SignedLabels {
  const { record } = signed;
  return { ...signed, subject: "domain" in record ? record.domain : record.host };
}
