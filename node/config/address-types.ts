/** The types of settings that name addresses: of this host, of other hosts, and of guests' networks. */

import { isIPv6 } from "node:net";
import { type Multiaddr, multiaddr } from "@multiformats/multiaddr";
import { z } from "zod";
import { ADDRESSES_MAX } from "../../protocol/members/statement.ts";
import { HTTP_NONE, parseListen } from "./listen.ts";
import { tidy, words } from "./setting-types.ts";

export const Listen = tidy(
  z.string().refine((text) => parseListen(text) !== undefined, {
    message: "must be an IP address and a port, such as 10.0.0.5:4701 or [::]:4701",
  }),
);

export const ListenOrNone = z.preprocess(
  (value) => (typeof value === "string" && value.trim().toLowerCase() === HTTP_NONE ? HTTP_NONE : value),
  tidy(
    z.string().refine((text) => text === HTTP_NONE || parseListen(text) !== undefined, {
      message: "must be an IP address and a port, such as 127.0.0.1:4700, or none",
    }),
  ),
);

const Address = z.string().refine((text) => parsed(text) !== undefined, {
  message: "must be a multiaddr such as /ip4/10.0.0.5/tcp/4701",
});

const PeerAddress = Address.refine((text) => hostOf(text) !== undefined || parsed(text) === undefined, {
  message: "must end in /p2p/ and the host's id: without it another host could answer there",
});

/**
 * The value of `announce` for a host that accepts no incoming connections, even from its own LAN. It dials out itself,
 * and other hosts ask it to dial back.
 */
const ANNOUNCE_NONE = "none";

/** Multiaddrs, as a list or as one text. The result is always a list, empty for `none`. */
export const Announce = words(z.array(Address).max(ADDRESSES_MAX), { begin: /\//, none: ANNOUNCE_NONE });

/** Addresses of members, as a list or as one text. */
export const Seeds = words(z.array(PeerAddress).max(64), { begin: /\// });

const Network = z.string().regex(/^(?:user|(?:bridge|network|macvtap|tap|vif|stream):\S+)$/, {
  message:
    "must be such as bridge:br0, tap:tap*, vif:web0, network:default, macvtap:eth0, stream:/run/net.sock or user",
});

/** Networks to which guests may connect their cards, as a list or as one text. An empty text allows none. */
export const Networks = words(z.array(Network).max(256), {
  begin: /(?:bridge|network|macvtap|tap|vif|stream):|user\b/,
  none: "",
});

/**
 * A web server's host name. Users often paste a whole URL, so the name is extracted from it. Any other string is kept
 * unchanged, because earlier versions accepted every string.
 */
const WebName = z
  .string()
  .min(1)
  .max(253)
  .transform((text) => {
    const address = text.trim();
    const url = /^[a-z]+:\/\//i.test(address)
      ? address
      : `http://${isIPv6(address) ? `[${address}]` : address}`;
    const name = URL.canParse(url) ? new URL(url).hostname.replace(/\.$/, "") : "";
    return name === "" ? text : name;
  });

/** Names of web servers, as a list or as one text. */
export const WebNames = words(z.array(WebName).max(64), { begin: /[^\s,;]+\./ });

/** Adds this host's listen port to an address that has no port, so that other hosts can dial it. */
export function withPort(address: string, listen: string): string {
  const port = parseListen(listen)?.port ?? 0;
  const [machine, ...others] = parsed(address)?.getComponents() ?? [];
  const isMachineOnly = machine !== undefined && others.every(({ name }) => name === "p2p");
  if (port === 0 || !isMachineOnly || !/^(?:ip[46]|dns[46]?)$/.test(machine.name)) return address;
  return address.replace(/^(\/[^/]+\/[^/]+)/, `$1/tcp/${port}`);
}

/** Whether other hosts can dial this address at all. `/dnsaddr/…` stands for other addresses, with their ports. */
export function canBeDialled(address: string): boolean {
  return /^\/(?:dnsaddr\/|(?:ip[46]|dns[46]?)\/(?!(?:0\.0\.0\.0|::)\/)[^/]+\/tcp\/[1-9])/.test(address);
}

function parsed(text: string): Multiaddr | undefined {
  try {
    const address = multiaddr(text);
    return address.getComponents().length > 0 ? address : undefined;
  } catch {
    return undefined;
  }
}

/** Returns the host id at the end of an address. */
function hostOf(address: string): string | undefined {
  const last = parsed(address)?.getComponents().at(-1);
  return last?.name === "p2p" ? last.value : undefined;
}
