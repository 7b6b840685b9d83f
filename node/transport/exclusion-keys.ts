/**
 * Lets a host that was away learn that the cluster has excluded it (CLUSTER.md §16.3). Each host has an exclusion key,
 * made from its id and a secret of the cluster, and offers it first in every dial. A member knows only those of former
 * members. So a handshake under that key proves that this member has excluded the dialler, which a closed connection
 * does not: the member may never have heard of it.
 */

import { createHmac } from "node:crypto";
import { hexOf } from "../../protocol/members/statement.ts";
import { type AdmissionKey, keyIdOf } from "./key-ring.ts";

export function exclusionKey(host: string, clusterSecret: Uint8Array): AdmissionKey {
  const secret = createHmac("sha256", clusterSecret).update("sojourn exclusion 1").update(host).digest();
  return { id: keyIdOf(secret), secret, allows: () => false, excludes: host };
}

/** Returns the keys of these hosts, by id. Pass expired secrets too: an excluded host has learned no newer one. */
export function exclusionKeys(
  hosts: readonly string[],
  clusterSecrets: readonly Uint8Array[],
): ReadonlyMap<string, AdmissionKey> {
  const keys = hosts.flatMap((host) => clusterSecrets.map((secret) => exclusionKey(host, secret)));
  return new Map(keys.map((key) => [hexOf(key.id), key]));
}
