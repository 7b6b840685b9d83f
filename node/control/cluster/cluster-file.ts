/**
 * The file in which a host keeps the members and secrets of its cluster. It holds the cluster's secrets and the open
 * invitations, so it is kept private, like the host's key.
 *
 *     {"format": "sojourn-cluster-v1", "genesis": …, "statements": […], "secrets": […], "invitations": […]}
 *
 * Add no fields to this file, because earlier versions refuse a file with fields that they do not know. New fields go
 * into the notes (`cluster-notes.ts`).
 */

import { z } from "zod";
import { replaceFile } from "../../system/replace-file.ts";
import type { Invitation as OpenInvitation } from "../../transport/cluster-keys.ts";
import { readPrivate } from "./private-file.ts";

const FORMAT = "sojourn-cluster-v1";

const Octets = z.base64().transform((text) => new Uint8Array(Buffer.from(text, "base64")));
const Secret = Octets.refine((bytes) => bytes.length === 32, "must have 32 bytes");
const TimeMs = z.number().min(0);

const Invitation = z.strictObject({
  secret: Secret,
  expiresAtMs: TimeMs,
  usesLeft: z.int().min(0),
});
const ClusterRecord = z.strictObject({
  format: z.literal(FORMAT),
  genesis: Octets,
  statements: z.array(Octets),
  secrets: z.array(z.strictObject({ epoch: z.int().min(1), othersEndAtMs: TimeMs, secret: Secret })).min(1),
  invitations: z.array(Invitation),
});
export type ClusterRecord = {
  readonly genesis: Uint8Array;
  readonly statements: readonly Uint8Array[];
  readonly secrets: readonly { epoch: number; othersEndAtMs: number; secret: Uint8Array }[];
  readonly invitations: readonly OpenInvitation[];
};

/**
 * Reads the cluster's file. Returns undefined when there is no such file. Throws CLUSTER_FILE_EXPOSED,
 * CLUSTER_FILE_CORRUPT.
 */
export function readClusterFile(file: string): Promise<ClusterRecord | undefined> {
  return readPrivate(file, ClusterRecord);
}

export async function writeClusterFile(file: string, record: ClusterRecord): Promise<void> {
  await replaceFile(
    file,
    `${JSON.stringify({
      format: FORMAT,
      genesis: base64(record.genesis),
      statements: record.statements.map(base64),
      secrets: record.secrets.map(({ epoch, othersEndAtMs, secret }) => {
        return { epoch, othersEndAtMs, secret: base64(secret) };
      }),
      invitations: record.invitations.map(({ secret, expiresAtMs, usesLeft }) => {
        return { secret: base64(secret), expiresAtMs, usesLeft };
      }),
    })}\n`,
  );
}

function base64(bytes: Uint8Array): string {
  return Buffer.from(bytes).toString("base64");
}
