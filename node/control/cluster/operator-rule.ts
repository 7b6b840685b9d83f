/**
 * A cluster may have an operator's key, which is stored on no host. This file decides which such key a host follows
 * (trusts), and refuses membership changes that this key has not signed.
 */

import { toType } from "../../../protocol/command-text.ts";
import { ProtocolError } from "../../../protocol/errors.ts";
import { OperatorList, openOperatorStatement } from "../../../protocol/members/operator.ts";
import { NodeError } from "../../errors/errors.ts";
import { statementCrypto } from "../../transport/signing.ts";

/** Finds the first statement that admits this host, and returns its signer's `OperatorList`; undefined if none. */
export function followed(
  statements: readonly Uint8Array[],
  { cluster, self }: { cluster: string; self: string },
): OperatorList | undefined {
  for (const bytes of statements) {
    try {
      const { kind, key, hosts, ...about } = openOperatorStatement(bytes, statementCrypto);
      if (kind !== "allow" || about.cluster !== cluster || !hosts.includes(self)) continue;
      return new OperatorList({ cluster, key }, statementCrypto);
    } catch (error) {
      if (!(error instanceof ProtocolError)) throw error;
    }
  }
  return undefined;
}

/**
 * Throws unless the operator has signed the revocation of `host`. OPERATOR_KEY_NEEDED: the signature is missing.
 * OPERATOR_KEY_OTHER: it is of another key. USAGE: the statement would revoke this host itself.
 */
export function refuseUnsigned(
  { cluster, key }: OperatorList,
  { host, self }: { host: string; self: string },
  signed: readonly Uint8Array[] = [],
): void {
  const statements = signed.map((bytes) => openOperatorStatement(bytes, statementCrypto));
  const other = statements.find((each) => each.key !== key);
  if (other !== undefined) throw new NodeError("OPERATOR_KEY_OTHER", { key, given: other.key });
  const isSigned = statements.some((each) => {
    return each.kind === "revoke" && each.cluster === cluster && each.hosts.includes(host);
  });
  if (statements.some(({ hosts }) => hosts.includes(self))) {
    throw new NodeError("USAGE", { reason: "a host cannot revoke itself: run this on another member" });
  }
  if (!isSigned) throw new NodeError("OPERATOR_KEY_NEEDED", { key });
}

/** Tells a host that wants to join why it cannot, and what to do. */
export function notAllowedYet(host: string): string {
  const how = `${toType`sojourn operator-key FILE --allow ${host}`} on a member`;
  return `the operator has to allow this host first, with ${how}; then run this again`;
}
