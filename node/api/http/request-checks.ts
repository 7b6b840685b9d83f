/**
 * Decides from a request's headers whether a browser was tricked into sending it. A page of another site can make a
 * browser ask this server, but it can neither choose the `Host` that the browser sends nor add a token.
 */

const LOOPBACK: ReadonlySet<string> = new Set(["localhost", "127.0.0.1", "[::1]"]);

/**
 * True if the request was meant for this server, judged by its `Host` header: the header must have a loopback name or
 * one of `names`. The port does not matter, because a client that comes through a tunnel uses another port. A page of
 * another site can point its own name to this address (DNS rebinding), but then the header has that name.
 */
export function isOurHost(host: string | undefined, names: readonly string[]): boolean {
  const name = host === undefined ? undefined : hostnameOf(host);
  return name !== undefined && (LOOPBACK.has(name) || names.some((ours) => ours.toLowerCase() === name));
}

/** The headers by which a browser says which page has caused the request. */
export type Origin = { site: string | undefined; origin: string | undefined; host: string | undefined };

/** True if this server's own page sent the request, or a program that is no browser. */
export function isOurOrigin({ site, origin, host }: Origin): boolean {
  if (site !== undefined) return site === "same-origin" || site === "none";
  if (origin === undefined) return true;
  return host !== undefined && URL.canParse(origin) && new URL(origin).host === host.toLowerCase();
}

/**
 * Returns the host name in a `Host` header, without the port and without a dot at its end; undefined if the header is
 * not valid.
 */
function hostnameOf(host: string): string | undefined {
  return /^(\[[0-9a-f:.]+\]|[a-z0-9._-]*[a-z0-9_-])\.?(?::\d{1,5})?$/i.exec(host)?.[1]?.toLowerCase();
}
