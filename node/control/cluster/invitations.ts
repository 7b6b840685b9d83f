/** This host's open invitations, as its cluster file keeps them. Only the host that made an invitation knows it. */

import { toType } from "../../../protocol/command-text.ts";
import { hexOf } from "../../../protocol/members/statement.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Invitation as InvitationKey } from "../../transport/cluster-keys.ts";
import { keyIdOf } from "../../transport/key-ring.ts";

/** `madeAtMs` and `madeBy` are absent if an earlier version made the invitation. */
export type Invitation = InvitationKey & {
  readonly madeAtMs?: number;
  /** The user who ran `sojourn invite`, as reported by the kernel. */
  readonly madeBy?: string;
  /** A joiner that asks for it may administer this host. */
  readonly isAdmin?: true;
};

/** Maximum number of invitations that may be open at a time. A larger number can only be a mistake. */
const INVITATIONS_MAX = 1024;

/** Stands for "all invitations" where an invitation's id is expected. */
export const ALL_INVITATIONS = "all";

/** The id that logs and `sojourn invite --list` show. It does not reveal the secret. */
export function invitationId({ secret }: InvitationKey): string {
  return hexOf(keyIdOf(secret));
}

export function openInvitations(invitations: readonly Invitation[], nowMs: number): readonly Invitation[] {
  return invitations.filter(({ usesLeft, expiresAtMs }) => usesLeft > 0 && nowMs < expiresAtMs);
}

/** Adds an invitation to the open ones. Throws USAGE when there are too many. */
export function withInvitation(open: readonly Invitation[], added: Invitation): readonly Invitation[] {
  if (open.length < INVITATIONS_MAX) return [...open, added];
  const reason = `${INVITATIONS_MAX} invitations are open already: ${toType`sojourn end invitation ${ALL_INVITATIONS}`} ends them`;
  throw new NodeError("USAGE", { reason });
}

/** Removes the invitation with this id, or all of them. Throws USAGE when no open invitation has the id. */
export function withoutInvitation(open: readonly Invitation[], id: string): readonly Invitation[] {
  if (id === ALL_INVITATIONS) return [];
  const left = open.filter((each) => invitationId(each) !== id);
  if (left.length < open.length) return left;
  const reason = `this host has no open invitation ${id}: it was used, has expired, or another host made it (\`sojourn invite --list\` there)`;
  throw new NodeError("USAGE", { reason });
}

/** Returns the open invitations after one use of `used`. An invitation without uses left is removed. */
export function usedOnce(open: readonly Invitation[], used: Invitation): readonly Invitation[] {
  return open.flatMap((each) => {
    if (each !== used) return [each];
    return each.usesLeft > 1 ? [{ ...each, usesLeft: each.usesLeft - 1 }] : [];
  });
}
