/** Explains to the user why a host could not join a cluster. */

import { messageOf, ProtocolError } from "../../../protocol/errors.ts";
import { NodeError } from "../../errors/errors.ts";
import { isRefusal } from "../../transport/address-memory.ts";
import { type Family, familiesHere, familyOf } from "../../transport/own-addresses.ts";
import { isPossibleTime } from "../membership/cluster-clock.ts";
import { isLocal, isPrivate } from "./reachable.ts";
import type { Token } from "./token.ts";

type Facts = Pick<Token, "inviter" | "expiresAtMs" | "addresses" | "relays">;
type Explanation = { reason: string; remedy: string };

/**
 * Turns the error of a failed join into one for the user. A refusal in the handshake gives no reason, so the message
 * names the possible ones.
 */
export function joinFailure(cause: unknown, token: Facts): unknown {
  if (cause instanceof NodeError) return cause;
  const { inviter: host, expiresAtMs } = token;
  if (isRefusal(cause)) {
    const when = new Date(expiresAtMs).toISOString();
    const why = isPossibleTime(expiresAtMs) ? "" : ": the host made it before its clock had ever been set";
    const reason = `the token was used, withdrawn or has expired (it says ${when}${why}), or this host was revoked`;
    return new NodeError("JOIN_REFUSED", { host, reason }, { cause });
  }
  if (cause instanceof ProtocolError) {
    return new NodeError("PEER_MISBEHAVED", { reason: cause.message }, { cause });
  }
  const { addresses, relays = [] } = token;
  const certain = whyUnreachable([...addresses, ...relays], familiesHere());
  const explanation = certain
    ? { ...certain, reason: `${certain.reason}; ${messageOf(cause)}` }
    : likelyCause(cause, token);
  return new NodeError("PEER_UNREACHABLE", { host, ...explanation }, { cause });
}

function likelyCause(cause: unknown, { addresses, relays = [] }: Facts): Explanation {
  if (relays.length > 0) {
    return {
      reason: `it does not answer, neither directly nor through ${ipsOf(relays)}: ${messageOf(cause)}`,
      remedy:
        "the token may have been used or withdrawn, or has expired; check that the daemons of that host and of its relays run, and `sojourn invite` there again",
    };
  }
  const elsewhere = addresses.every(isPrivate)
    ? ". The token names only private addresses: from another site, one member must be reachable, by forwarded ports or `router.openPorts`"
    : "";
  return {
    reason: messageOf(cause),
    remedy: `check that the daemon of that host runs, and that its firewall lets TCP port 4701 through; if the host has got another address since it made the token, \`sojourn invite\` there makes a new one${elsewhere}`,
  };
}

/**
 * Returns why this host cannot reach any of the token's addresses, whatever the other host does; undefined if it could.
 * `here`: the kinds of addresses that this host has, except on loopback.
 */
export function whyUnreachable(
  addresses: readonly string[],
  here: ReadonlySet<Family>,
): Explanation | undefined {
  if (addresses.length === 0) return undefined;
  if (isLocal(addresses)) {
    return {
      reason: `the token names only ${ipsOf(addresses)}, which is a loopback address: the host that made it had no network then, or listens on no other address`,
      remedy:
        "run `sojourn invite` there again once `sojourn info` there shows a network address; if both hosts are on this machine, start that host's daemon",
    };
  }
  if (here.size === 0) {
    return {
      reason: "this host has no network address",
      remedy: "connect this host to the network, and run this again",
    };
  }
  const named = new Set(addresses.map(familyOf));
  if (named.has(undefined) || [...here].some((family) => named.has(family))) return undefined;
  const [own] = here;
  return {
    reason: `this host has only ${own} addresses, and the token names only ${ipsOf(addresses)}`,
    remedy: `give the other host an ${own} address, and \`sojourn invite\` there again; or give this host one of the other kind`,
  };
}

function ipsOf(addresses: readonly string[]): string {
  return addresses.map((address) => address.split("/")[2]).join(", ");
}
