/** `sojourn invite`: prints a token with which another host can join the cluster, and lists or withdraws such tokens. */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { Invitation, InvitationRow } from "../contract/api.ts";
import { duration, integer } from "./arguments.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { formatCount } from "./format.ts";
import { printable, UsageError } from "./output.ts";

type InviteOptions = ApiOptions & {
  expires?: number;
  uses?: number;
  admin?: true;
  list?: boolean;
  withdraw?: string;
};

const ADMIN_NOTE = "With `sojourn join --admin`, its holder can do all that root can do on this host\n";

export function addInvite(program: Command): void {
  addApiCommand(program, "invite", {
    summary: "print a token with which another host can join the cluster",
    example: "sojourn invite --expires 1h --uses 1",
  })
    .option("--expires <duration>", "how long the token is valid, such as 30m or 7d (default: 1h)", duration)
    .option("--uses <n>", "how many hosts can join with it (default: 1)", integer({ min: 1, max: 1000 }))
    .option(
      "--admin",
      "a host that joins with --admin and this one may run every command on each other, as trusted as root",
    )
    .option("--list", "show the open invitations that this host made, without their tokens")
    .option("--withdraw <id>", "end an invitation before it expires; `all` ends all that this host made")
    .action(invite);
}

async function invite({ expires, uses, admin, list, withdraw, ...options }: InviteOptions): Promise<void> {
  const isNew = expires !== undefined || uses !== undefined || admin === true;
  if ([isNew, list === true, withdraw !== undefined].filter(Boolean).length > 1) {
    throw new UsageError(
      "--list and --withdraw cannot be combined with each other, or with options for a new token",
    );
  }
  await withClient(options, async (client) => {
    if (list) {
      printResult(options, await client.call("invitations", {}), formatInvitations);
      return;
    }
    if (withdraw !== undefined) {
      const done = await client.call("withdraw", { invitation: withdraw });
      printResult(options, done, ({ withdrawn }) => `${formatCount(withdrawn, "invitation")} withdrawn\n`);
      return;
    }
    const params = {
      ...(expires === undefined ? {} : { expiresMs: expires }),
      ...(uses === undefined ? {} : { uses }),
      ...(admin && { admin }),
    };
    const invitation = await client.call("invite", params);
    // Only the token goes to stdout, so that it can be piped to the other host. The explanation goes to stderr.
    if (!options.json) process.stderr.write(formatInvitation(invitation) + (admin ? ADMIN_NOTE : ""));
    printResult(options, invitation, ({ token }) => `${token}\n`);
  });
}

function formatInvitation({ id, uses, expiresAt, isLocal, isUnplugged, ...reach }: Invitation): string {
  const good = `valid for ${formatCount(uses, "host")} until ${expiresAt}; keep it secret. On the new host: \`sojourn join\`, which asks for it\n`;
  const ends = id === undefined ? "" : `${toType`sojourn end invitation ${id}`} ends it before that\n`;
  if (!isLocal) return `${good}${ends}${formatReach(reach)}`;
  if (isUnplugged)
    return `${good}${ends}Only hosts on this machine can use it, because this host has no network address now. Connect it to its network, and run this again\n`;
  return `${good}${ends}Only hosts on this machine can use it, because this host listens on a loopback address. For others, set control.listen and data.listen in config.json to 0.0.0.0 with their ports, and restart the daemon\n`;
}

function formatReach({ isPrivate, relays }: Pick<Invitation, "isPrivate" | "relays">): string {
  if (isPrivate) {
    return "Only hosts that reach this private network can use it: no member with a public address is connected. For a host behind another router, forward TCP 4701 and 4702 to a member and set its control.announce and data.announce, or set router.openPorts there\n";
  }
  if (relays === undefined) return "";
  return `This host is behind NAT, so the new one reaches it through ${printable(relays.join(" or "))}\n`;
}

function formatInvitations(rows: readonly InvitationRow[]): string {
  if (rows.length === 0) return "no invitation of this host is open\n";
  return formatFittingTable(
    [
      { title: "INVITATION", cell: ({ id, isAdmin }) => (isAdmin ? `${id} (admin)` : id) },
      { title: "MADE BY", rank: 1, cell: ({ madeBy }) => madeBy ?? "-" },
      { title: "MADE AT", rank: 2, cell: ({ madeAt }) => madeAt ?? "-" },
      { title: "VALID UNTIL", cell: ({ expiresAt }) => expiresAt },
      { title: "USES LEFT", align: "right", cell: ({ usesLeft }) => `${usesLeft}` },
    ],
    rows,
  );
}
