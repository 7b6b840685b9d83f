/**
 * Constants that two peers must share, and limits that neither may exceed. They are not configuration: changing one
 * changes the protocol's version (PROTOCOL.md §2.4, §12.1).
 */

import { BLOCK_SIZE_BYTES } from "./units.ts";

/**
 * The version of the migration protocol. It is sent in the first message of every session, and a host refuses a peer
 * with another version.
 */
export const PROTOCOL_VERSION = 1;

/** The libp2p protocol id of a migration's main stream, which carries its messages and the disks' blocks. */
export const MIGRATION_PROTOCOL = "/sojourn/migrate/1.0.0";

/** The libp2p protocol id of a migration's memory stream, on a connection of its own. */
export const MEMORY_PROTOCOL = "/sojourn/memory/1.0.0";

/** The libp2p protocol id on which a VM's layers travel: its base images, CDs and kernels. */
export const LAYERS_PROTOCOL = "/sojourn/layers/1.0.0";

/** The libp2p protocol id on which a host fetches a layer to repair its damaged copy. */
export const LAYER_FETCH_PROTOCOL = "/sojourn/layer-fetch/1.0.0";

/** The libp2p protocol id on which a host measures how fast it can send to another. */
export const MEASURE_PROTOCOL = "/sojourn/measure/1.0.0";

/** The libp2p protocol id on which a VM's host sends recovery points to the hosts that keep a replica of it. */
export const POINTS_PROTOCOL = "/sojourn/points/1.0.0";

/** The libp2p protocol id on which a VM's host reads a recovery point of another host, to restore the VM. */
export const RESTORE_PROTOCOL = "/sojourn/restore/1.0.0";

/** The libp2p protocol id on which the source of a migration fetches the checksums of the copy that it keeps. */
export const SUMS_PROTOCOL = "/sojourn/sums/1.0.0";

/** The libp2p protocol id of the requests that hosts send each other on their control connection. */
export const HOSTS_PROTOCOL = "/sojourn/hosts/1.0.0";

/** Requests about meetings at a relay, and about plain sockets between two hosts (CLUSTER.md §17.4). */
export const MEETING_PROTOCOL = "/sojourn/meeting/1.0.0";
export const SOCKETS_PROTOCOL = "/sojourn/sockets/1.0.0";

/** The libp2p protocol id for the leases and votes of automatic failover. Uses the control network. */
export const FAILOVER_PROTOCOL = "/sojourn/guard/1.0.0";

/** Largest body of a frame on the wire: room for 1 MiB of blocks and the list of their positions. */
export const FRAME_BODY_SIZE_MAX = (1 << 20) + (64 << 10);

/**
 * One `blocks` message has at most this many blocks: 1 MiB. A block that a guest waits for is delayed by at most one
 * other message of this size.
 */
export const BLOCKS_PER_MESSAGE_MAX = 256;

/** One `memory` message has at most this many bytes of the hypervisor's memory stream. */
export const MEMORY_CHUNK_SIZE_MAX = 256 << 10;

/** Size limit of a `memory` message if the destination supports `long-chunks`. Its variants keep the lower limit. */
export const LONG_CHUNK_SIZE_MAX = 1 << 20;

/** One `stored-batch` answers at most this many messages. */
export const STORED_TICKETS_MAX = 4;

/** For the ability `page-changes`, each host can cache this many pages of a migrating VM's memory: one bank of 256 MiB. */
export const BANK_PAGES = 1 << 16;
/** With the ability `page-banks-N`, the cache has up to this many banks: 4 GiB. */
export const BANKS_MAX = 16;

/** Largest message in total, except for its bitmaps. A message larger than one frame is split. */
export const MESSAGE_SIZE_MAX = 64 << 20;

export const VBDS_MAX = 64;
export const NAME_LENGTH_MAX = 128;

export const BLOCK_COUNT_MAX = 2 ** 32;

/** Largest size of a disk: 16 TiB. */
export const VBD_SIZE_BYTES_MAX = BLOCK_COUNT_MAX * BLOCK_SIZE_BYTES;

/** Blocks in one region when two copies of a disk are compared by hashes: 4 MiB. */
export const HASH_REGION_BLOCKS = 1024;

/** Bytes of the digest of a block or region: SHA-256, cut to 128 bits. */
export const DIGEST_SIZE_BYTES = 16;

/** One `hashes` message has at most this many digests. */
export const DIGESTS_PER_MESSAGE_MAX = 4096;

/** The size of a kept page's tag, and of the key with which tags are made. */
export const PAGE_TAG_SIZE_BYTES = 16;
export const TAGS_PER_MESSAGE_MAX = 1024;
/** The size of the key to a file of kept memory. */
export const MEMORY_KEY_SIZE_BYTES = 32;
/** A VM has the keys of at most this many hosts: those that it has left last. */
export const MEMORY_KEYS_MAX = 64;
/** A destination tags at most this many pages ahead of the memory stream: twice what the source may have in flight. */
export const TAGGED_PAGES_MAX = 8192;

/** A replica keeps at most this many recovery points (snapshots that it can roll back to). */
export const KEEP_MAX = 1000;

/** A VM is replicated to at most this many hosts. */
export const SCHEDULES_MAX = 64;

/** A migration passes on at most this many sets of blocks that replicas lack. Further replicas are compared. */
export const LACKS_MAX = 16;

/** A host names at most this many recovery points that a migration makes it delete. */
export const POINTS_LOST_MAX = 4 * KEEP_MAX;
