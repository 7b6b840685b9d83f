/** Records in the audit log what another host decided about a member. */

import type { MemberList } from "../../../protocol/members/member-list.ts";
import type { SignedStatement } from "../../../protocol/members/statement.ts";
import { hostNameOrId } from "../../../protocol/names.ts";
import type { AuditEntry } from "../../contract/api.ts";
import type { AuditLog } from "./audit-log.ts";

/**
 * Records a statement that admits or revokes a member; `from` is the host that passed it on. The recorded result is
 * `failed` if the statement has no effect here, because this cluster follows an operator's key and the operator has
 * not signed the change.
 */
export function recordMember(
  audit: Pick<AuditLog, "add"> | undefined,
  signed: SignedStatement,
  { from, list }: { from: string; list: Pick<MemberList, "members" | "revoked" | "isRepeated"> },
): void {
  const { statement } = signed;
  if (statement.kind !== "admit" && statement.kind !== "revoke") return;
  const { kind, by, host } = statement;
  const [members, revoked] = [list.members(), list.revoked()];
  const nameOf = (id: string): string => members.get(id)?.name ?? revoked.get(id)?.name ?? id;
  const isInForce = kind === "admit" ? members.has(host) : revoked.has(host);
  const entry: AuditEntry = {
    at: new Date().toISOString(),
    caller: { kind: "host", host: by, name: nameOf(by) },
    from,
    change: kind,
    parameters: { host: kind === "admit" ? hostNameOrId(host, statement.name) : nameOf(host) },
    ...(kind === "revoke" && { reason: statement.reason }),
    result: isInForce ? "done" : "failed",
  };
  audit?.add(entry, { isMinor: !isInForce || list.isRepeated(signed) });
}
