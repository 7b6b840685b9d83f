/**
 * The errors of connections between two hosts. Callers match `code`; the message is for people.
 *
 * NETWORK_LOST does not tell what failed: the link, the host or the peer's daemon. A migration that gets this error
 * pauses, and continues later where it stopped.
 */

export type NetworkErrorDetail =
  /** The text is not a multiaddr that this transport can dial. */
  | { code: "NETWORK_BAD_ADDRESS"; address: string }
  /** None of the addresses to listen on could be opened. */
  | { code: "NETWORK_LISTEN_FAILED"; addresses: string; reason: string }
  /** No host answers at the address: the system refused the connection, there is no route, or the time ran out. */
  | { code: "NETWORK_UNREACHABLE"; address: string; reason: string }
  /**
   * A host answered and refused this host: it has another cluster secret, does not allow this host, has reached a
   * limit, or supports none of the same encryptions.
   */
  | { code: "NETWORK_REFUSED"; address: string; reason: string }
  /** The host that answers cannot prove the identity that the address names. */
  | { code: "NETWORK_WRONG_PEER"; address: string }
  /** The peer does not speak that protocol, or not that version of it. */
  | { code: "NETWORK_NO_PROTOCOL"; peer: string; protocol: string }
  /** The channel or its connection ended, although the peer had not announced an end. */
  | { code: "NETWORK_LOST"; peer: string; reason: string }
  /** This host used a channel, connection or network after closing it. */
  | { code: "NETWORK_CLOSED"; peer: string; what: "channel" | "connection" | "network" }
  /** A frame announced more bytes than the channel carries. */
  | { code: "NETWORK_FRAME_TOO_LARGE"; peer: string; sizeBytes: number; limitBytes: number }
  /** The peer ended the channel inside a frame. */
  | { code: "NETWORK_FRAME_TRUNCATED"; peer: string; sizeBytes: number };

/** The reason of a NETWORK_REFUSED from a host that knows the cluster's secret, and does not admit this host. */
export const NOT_ADMITTED = "closed by the peer after the handshake";

export class NetworkError extends Error {
  readonly code: NetworkErrorDetail["code"];
  readonly detail: NetworkErrorDetail;

  constructor(detail: NetworkErrorDetail, options?: ErrorOptions) {
    super(sentenceOf(detail), options);
    this.name = "NetworkError";
    this.code = detail.code;
    this.detail = detail;
  }
}

/** Writes the error's message. Operators mostly see it inside another error's message, as the reason. */
function sentenceOf(detail: NetworkErrorDetail): string {
  switch (detail.code) {
    case "NETWORK_BAD_ADDRESS":
      return `${detail.address} is not a valid address to connect to`;
    case "NETWORK_LISTEN_FAILED":
      return `this host cannot listen on ${plainAddress(detail.addresses)}: ${plainReason(detail.reason)}`;
    case "NETWORK_UNREACHABLE":
      // The other host announces no address, so `detail.address` is only its id. The reason says that already.
      if (detail.address.startsWith("/p2p/")) return detail.reason;
      return `no host answers at ${plainAddress(detail.address)}: ${plainReason(detail.reason)}`;
    case "NETWORK_REFUSED":
      return `the host at ${plainAddress(detail.address)} refused the connection: ${detail.reason}`;
    case "NETWORK_WRONG_PEER":
      return `another host answers at ${plainAddress(detail.address)}, not the expected one`;
    case "NETWORK_NO_PROTOCOL":
      return `the other host does not speak ${detail.protocol}`;
    case "NETWORK_LOST":
      return `the connection was lost: ${plainReason(detail.reason)}`;
    case "NETWORK_CLOSED":
      return `the ${detail.what} was closed here`;
    case "NETWORK_FRAME_TOO_LARGE":
      return `a frame has ${detail.sizeBytes} bytes, and ${detail.limitBytes} are allowed`;
    case "NETWORK_FRAME_TRUNCATED":
      return `the other host disconnected in the middle of a message of ${detail.sizeBytes} bytes`;
  }
}

/** Shortens multiaddrs to `10.0.0.5:4701`, without the host's id: the user knows the host by its name. */
function plainAddress(addresses: string): string {
  return addresses.replace(
    /\/ip([46])\/([^/ ,]+)\/tcp\/(\d+)(?:\/p2p\/\w+)?/g,
    (_, family: string, host: string, port: string) => `${family === "6" ? `[${host}]` : host}:${port}`,
  );
}

const ERRNOS: Readonly<Record<string, string>> = {
  EADDRINUSE: "something else listens there",
  EADDRNOTAVAIL: "this host does not have that address",
  EACCES: "the daemon lacks the permission",
  ECONNREFUSED: "connection refused",
  ECONNRESET: "reset by the other end",
  EHOSTUNREACH: "no route to the host",
  ENETUNREACH: "no route to the network",
  ETIMEDOUT: "no answer",
};

/** Finds the system's error code in a library's message, and explains it. */
function plainReason(reason: string): string {
  return ERRNOS[/\bE[A-Z]{4,}\b/.exec(reason)?.[0] ?? ""] ?? reason;
}
