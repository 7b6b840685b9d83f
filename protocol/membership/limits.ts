/**
 * Constants of membership that hosts of one cluster must share, and limits that none may exceed. Not configuration.
 */

/** The libp2p protocol id of the long-lived stream that carries membership. */
export const MEMBERSHIP_PROTOCOL = "/sojourn/membership/2.0.0";

/** The largest message in bytes. A receiver never allocates more for one message. Larger states are sent in parts. */
export const MEMBERSHIP_MESSAGE_SIZE_MAX = 256 << 10;

/** One part of a state has at most this many bytes of updates. This is well under the limit for a message. */
export const STATE_PART_SIZE_MAX = 128 << 10;

/**
 * The highest version number (incarnation) of a host's record. The numbers begin with the time in milliseconds, so a
 * host never gets there.
 */
export const INCARNATION_MAX = Number.MAX_SAFE_INTEGER - 1;

/** The longest id of a host, in characters. */
export const HOST_LENGTH_MAX = 128;

/** The longest name of a host, in characters. */
export const HOST_NAME_LENGTH_MAX = 64;

/** The longest `life`, in characters. This is the random name that a daemon gets at each start. */
export const LIFE_LENGTH_MAX = 32;

export const ADDRESSES_MAX = 8;
export const ADDRESS_LENGTH_MAX = 200;

/** Bytes of an Ed25519 signature. */
export const SIGNATURE_SIZE = 64;

/** One update has at most this many accusations. No suspicion needs more hosts to confirm it. */
export const ACCUSATIONS_MAX = 8;

export const SEQUENCE_MAX = 2 ** 32 - 1;

export const DOMAIN_COUNT_MAX = 1_000_000;
