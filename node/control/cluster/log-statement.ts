/** Logs the members' signed statements: which host was admitted, and which was revoked. */

import type { MemberList } from "../../../protocol/members/member-list.ts";
import type { Statement } from "../../../protocol/members/statement.ts";
import type { Log } from "../../system/log.ts";

export function logStatement(
  log: Log,
  statement: Statement,
  { list, self, from }: { list: Pick<MemberList, "revoked">; self: string; from: string },
): void {
  if (statement.kind === "admit") {
    const { host, name, by } = statement;
    log.info("a host was admitted", { member: host, name, by, from });
  }
  if (statement.kind !== "revoke") return;
  const fields = { member: statement.host, by: statement.by, reason: statement.reason, from };
  if (!list.revoked().has(statement.host))
    log.warn("a member revoked a host, and the operator did not", fields);
  else if (statement.host === self) log.error("this host was revoked: nobody speaks to it any more", fields);
  else log.warn("a host was revoked", fields);
}
