/** The kinds of routers that a site can have, as rules for nftables. */

/**
 * - `keep` keeps the inner port, and drops what no inner host asked for. Most home routers do so.
 * - `reset` is `keep`, but answers what no inner host asked for with a reset.
 * - `shift` takes another port, but the same one for all peers.
 * - `random` takes a new random port for each connection.
 * - `forward` is `keep`, and forwards the ports 4701 and 4702 to the site's first host.
 * - `closed` passes no IPv4 at all.
 */
export type RouterKind = "keep" | "reset" | "shift" | "random" | "forward" | "closed";

const TRANSLATIONS: Readonly<Record<RouterKind, string>> = {
  keep: "masquerade",
  reset: "masquerade",
  shift: "meta l4proto { tcp, udp } masquerade to :10000-19999; oifname wan masquerade",
  random: "masquerade fully-random",
  forward: "masquerade",
  closed: "masquerade",
};

/**
 * Returns the rules of a router whose outer card is `wan`. They replace its earlier ones. IPv6 is never translated,
 * and passes a stateful firewall. `firstHost` is the address that gets the forwarded ports.
 */
export function routerRules(kind: RouterKind, firstHost: string): string {
  const forward = kind === "forward" ? `iifname wan tcp dport { 4701, 4702 } dnat to ${firstHost}` : "";
  const unasked = kind === "reset" ? "meta l4proto tcp reject with tcp reset" : "drop";
  return `
    table ip translation
    delete table ip translation
    table ip translation {
      chain before {
        type nat hook prerouting priority dstnat
        ${forward}
      }
      chain after { type nat hook postrouting priority srcnat; oifname wan ${TRANSLATIONS[kind]}; }
    }
    table inet firewall
    delete table inet firewall
    table inet firewall {
      chain own {
        type filter hook input priority 0
        iifname wan ct state new ${unasked}
        iifname wan meta l4proto tcp ct state invalid ${unasked}
      }
      chain through {
        type filter hook forward priority 0
        iifname lan oifname lan accept
        ${kind === "closed" ? "meta nfproto ipv4 drop" : ""}
        ct state invalid drop
        ct status dnat accept
        iifname wan ct state new drop
      }
    }
  `;
}

/** The rules with which a machine neither sends, receives nor forwards anything, and tells no sender. */
export const SILENCE_RULES = `
  table inet silence {
    chain in { type filter hook prerouting priority -400; iifname != lo drop; }
    chain out { type filter hook postrouting priority 400; oifname != lo drop; }
  }
`;

export const END_SILENCE_RULES = "table inet silence\ndelete table inet silence\n";
