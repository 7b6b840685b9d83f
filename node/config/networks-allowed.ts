/** Applies the setting `migration.networksAllowed`. */

/**
 * The networks that an arriving VM may join if this host's configuration has no list of them: any bridge, any network
 * of libvirt and any network interface. Sockets are not allowed, because they belong to other programs of this host.
 */
export const ALLOWED_BY_DEFAULT = ["bridge:*", "network:*", "tap:*", "vif:*", "user"] as const;

/**
 * True if the list allows every VM to join `network`. Both have the form that `migration.networksAllowed` describes,
 * such as `bridge:br0`.
 */
export function isNetworkAllowed(
  network: string,
  networksAllowed: readonly string[] = ALLOWED_BY_DEFAULT,
): boolean {
  return networksAllowed.some((entry) =>
    entry.endsWith("*") ? network.startsWith(entry.slice(0, -1)) : entry === network,
  );
}
