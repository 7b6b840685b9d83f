/**
 * Reads the addresses on which a daemon listens, in the form in which users write them: `10.0.0.5:4701`, `[::]:4701`.
 * With port 0 the system chooses a port.
 */
import { isIP } from "node:net";

/** The value of `http.listen` for a host without an HTTP interface. */
export const HTTP_NONE = "none";

export type ListenAddress = { readonly host: string; readonly port: number };

/**
 * Parses an address to listen on. Returns undefined if `text` is not an IP address and a port. A host name is
 * refused, because its address may change.
 */
export function parseListen(text: string): ListenAddress | undefined {
  const match = /^(?:\[([0-9a-fA-F:.]+)\]|([0-9.]+)):(\d{1,5})$/.exec(text);
  const host = match?.[1] ?? match?.[2] ?? "";
  const port = Number(match?.[3] ?? Number.NaN);
  const family = match?.[1] === undefined ? 4 : 6;
  return isIP(host) === family && port <= 65_535 ? { host, port } : undefined;
}

/** True if only programs on this machine reach the address. */
export function isLoopback({ host }: ListenAddress): boolean {
  return host.startsWith("127.") || host === "::1";
}

/** The same address as a multiaddr for libp2p. `text` must be valid for `parseListen`. */
export function listenMultiaddr(text: string): string {
  const address = parseListen(text);
  if (address === undefined) throw new TypeError(`${text} is not a valid address to listen on`);
  return `/ip${isIP(address.host)}/${address.host}/tcp/${address.port}`;
}

/**
 * Returns all multiaddrs on which a daemon listens if its setting is `text`. `0.0.0.0` stands for all addresses
 * of the host, IPv6 included.
 */
export function listenMultiaddrs(text: string): string[] {
  const { host, port } = parseListen(text) ?? {};
  const own = listenMultiaddr(text);
  return host === "0.0.0.0" ? [own, `/ip6/::/tcp/${port}`] : [own];
}
