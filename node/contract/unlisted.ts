/** Says that a list of VMs is partial, in the same words for `list`, `status` and the web page. */

import { toType } from "../../protocol/command-text.ts";
import type { MemberRow, StatusProblem } from "./api.ts";

export function unlistedCount(members: readonly MemberRow[]): number {
  return members.reduce((sum, { unlisted = 0 }) => sum + unlisted, 0);
}

/** Returns the notice about the VMs that these hosts have and this host does not know; undefined if there are none. */
export function unlistedNotice(members: readonly MemberRow[]): StatusProblem | undefined {
  const [first, ...others] = members.filter(({ unlisted }) => unlisted !== undefined);
  if (first === undefined) return undefined;
  const { hostName } = first;
  const count = unlistedCount(members);
  const more = others.length === 0 ? "" : ` and ${others.length} more host${others.length === 1 ? "" : "s"}`;
  return {
    code: "DOMAINS_UNLISTED",
    isUrgent: false,
    host: hostName,
    says: `The list of VMs is partial: it lacks ${count} VM${count === 1 ? "" : "s"} of ${hostName}${more}`,
    remedy: `${toType`sojourn list --host ${hostName}`} on ${hostName} shows all of its VMs`,
  };
}
