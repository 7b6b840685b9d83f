/**
 * Says where the data of a guest lies in its linear memory. The guest (AssemblyScript) and the host (TypeScript) both
 * import this file, so it holds plain numbers only.
 *
 *      0x0000  CPU state: parameters, progress, counters          \
 *      0x1000  disk records (VBDS_MAX), error records (ERRORS_MAX) > copied in every pass, never in the dirty log
 *      0x2000  request ring (SLOTS_MAX)                           /
 *     0x10000  one 64 KiB buffer per slot
 *    0x210000  dirty log: one byte per 4 KiB page; belongs to the host, is no state and does not travel
 *         ...  tables of sector states and image hashes, then the memory that the workload touches
 *
 * Integers are little-endian, as WebAssembly's are.
 */

export const PAGE_BYTES: u32 = 4096;
export const SECTOR_BYTES: u32 = 512;
export const BLOCK_BYTES: u32 = 4096;
/** A disk's working set consists of chunks of this size. One request moves at most one chunk. */
export const CHUNK_BYTES: u32 = 65536;
export const SECTORS_PER_BLOCK: u32 = 8;
export const SECTORS_PER_CHUNK: u32 = 128;
export const BLOCKS_PER_CHUNK: u32 = 16;

export const MEMORY_BYTES_MIN: u32 = 4194304;

/** Pages below this address are compared in every pass of a migration, whether or not the dirty log names them. */
export const ALWAYS_DIRTY_BYTES: u32 = 0x3000;
export const VBD_RECORDS: u32 = 0x1000;
export const ERROR_RECORDS: u32 = 0x1800;
export const RING: u32 = 0x2000;
export const BUFFERS: u32 = 0x10000;
export const DIRTY_LOG: u32 = 0x210000;

export const VBDS_MAX: u32 = 16;
export const ERRORS_MAX: u32 = 16;
export const SLOTS_MAX: u32 = 32;

/** "SJGW": this memory was booted by a guest of this layout. */
export const GUEST_MAGIC: u32 = 0x57474a53;
export const GUEST_VERSION: u32 = 1;
/** As a rate: no limit. As the result of a step: the guest has nothing to do until a request completes. */
export const UNLIMITED: u32 = 0x7fffffff;
/** As the result of a step: the guest has work that can go on as soon as a request completes. */
export const BLOCKED: u32 = 0x7ffffffe;

// The guest's own state: offsets in its memory. Each value is a u32 unless its comment says u64.
export const S_MAGIC: u32 = 0;
export const S_VERSION: u32 = 4;
export const S_MEMORY_BYTES: u32 = 8;
export const S_WORKLOAD: u32 = 12;
/** u64: the seed of the guest's random numbers. */
export const S_SEED: u32 = 16;
/** u64: the state of the guest's random number generator. */
export const S_RANDOM: u32 = 24;
export const S_VBD_COUNT: u32 = 32;
export const S_DISK_RATE: u32 = 36;
export const S_MEMORY_RATE: u32 = 40;
export const S_IMAGE_RATE: u32 = 44;
/** The workload has at most this many requests in flight. */
export const S_DEPTH: u32 = 48;
/** A command that the host has written here: see COMMAND_SHUTDOWN. */
export const S_COMMAND: u32 = 52;
export const S_HALTED: u32 = 56;
/**
 * Checks of all data ("verify") are numbered. These two fields hold the numbers of the last check that was started, and
 * of the last one that ended.
 */
export const S_VERIFY_STARTED: u32 = 60;
export const S_VERIFY_ENDED: u32 = 64;
/** u64 each: how much the last check of all data has checked, and the errors that it found. */
export const S_VERIFY_BLOCKS: u32 = 72;
export const S_VERIFY_PAGES: u32 = 80;
export const S_VERIFY_ERRORS: u32 = 88;
export const S_VERIFY_VBD: u32 = 96;
export const S_VERIFY_CHUNK: u32 = 100;
export const S_VERIFY_PAGE: u32 = 104;
/** After its boot the guest fills its disks with data: the disk and the chunk that it has reached. */
export const S_FILL_VBD: u32 = 108;
export const S_FILL_CHUNK: u32 = 112;
/** How far the workload has come: its phase, and the disk and position of its sequential pass. */
export const S_PHASE: u32 = 116;
export const S_PHASE_VBD: u32 = 120;
export const S_PHASE_CURSOR: u32 = 124;
/** u64 each: how many operations the guest may do now without exceeding its rates, in millionths of an operation. */
export const S_DISK_TOKENS: u32 = 128;
export const S_MEMORY_TOKENS: u32 = 136;
export const S_IMAGE_TOKENS: u32 = 144;
/**
 * The memory that the workload writes ("touched"). In order: the address of its sector table, the address of its first
 * page, its page count, and the number of pages already filled with stamps (known patterns).
 */
export const S_TOUCHED_TABLE: u32 = 152;
export const S_TOUCHED_START: u32 = 156;
export const S_TOUCHED_PAGES: u32 = 160;
export const S_TOUCHED_STAMPED: u32 = 164;
export const S_IMAGE_VBD: u32 = 168;
export const S_SINCE_FLUSH: u32 = 172;
/** 1: all disks were told to flush, because the guest shuts down. */
export const S_SHUTDOWN_FLUSHED: u32 = 176;
/** Sizes that the settings of the VM ask for, in bytes; u64 each. */
export const S_FILL_BYTES: u32 = 184;
export const S_TOUCHED_BYTES: u32 = 192;
export const S_WORKING_SET_BYTES: u32 = 200;
/** 1: the last step has left work that can go on as soon as a request completes. */
export const S_BLOCKED: u32 = 208;
/** 1: the workload writes whole blocks only. */
export const S_WHOLE_BLOCKS: u32 = 212;

// Counters, u64 each.
export const C_STEPS: u32 = 256;
export const C_UPTIME_MICROS: u32 = 264;
export const C_READS: u32 = 272;
export const C_WRITES: u32 = 280;
export const C_FLUSHES: u32 = 288;
export const C_TRIMS: u32 = 296;
export const C_ZEROES: u32 = 304;
export const C_BYTES_READ: u32 = 312;
export const C_BYTES_WRITTEN: u32 = 320;
export const C_SECTORS_VERIFIED: u32 = 328;
export const C_PAGES_TOUCHED: u32 = 336;
export const C_ERRORS: u32 = 344;
export const C_FILLED_BYTES: u32 = 352;
export const C_IMAGE_BLOCKS_VERIFIED: u32 = 360;
export const C_IMAGE_PASSES: u32 = 368;

export const COMMAND_NONE: u32 = 0;
export const COMMAND_SHUTDOWN: u32 = 1;

export const WORKLOAD_IDLE: u32 = 0;
export const WORKLOAD_WEB: u32 = 1;
export const WORKLOAD_VIDEO: u32 = 2;
export const WORKLOAD_DIABOLICAL: u32 = 3;

// The record of a disk: the offsets of its fields.
export const VBD_RECORD_BYTES: u32 = 128;
/** u64: the disk's size. */
export const V_SIZE_BYTES: u32 = 0;
export const V_FLAGS: u32 = 8;
/**
 * The address of the disk's table in the guest's memory. The table has a u16 for each sector of the working set. For an
 * image it has a u32 for each block that the guest has sampled.
 */
export const V_TABLE: u32 = 12;
/**
 * The number of chunks in the working set. They are spread over the disk: chunk `i` of the working set is chunk
 * `i * V_STRIDE` of the disk.
 */
export const V_CHUNKS: u32 = 16;
export const V_STRIDE: u32 = 20;
export const V_FILL_CHUNKS: u32 = 24;
export const V_CURSOR: u32 = 28;
export const VBD_IMAGE: u32 = 1;

// The table has a u16 for each sector of the working set. These bits count the writes to the sector; the other two
// are flags.
export const COUNTER_MASK: u32 = 0x3fff;
/** The last write to this sector was one of zeroes. */
export const SECTOR_ZERO: u32 = 0x8000;
/** The sector was trimmed, or a write to it failed: it may have any contents. */
export const SECTOR_UNKNOWN: u32 = 0x4000;

// A slot of the request ring: the offsets of its fields.
export const SLOT_BYTES: u32 = 64;
export const R_STATE: u32 = 0;
export const R_OP: u32 = 4;
export const R_VBD: u32 = 8;
export const R_LENGTH: u32 = 12;
/** u64: the byte of the disk at which the request begins. */
export const R_OFFSET: u32 = 16;
export const R_BUFFER: u32 = 24;
/** The number of requests that have used this slot. */
export const R_COOKIE: u32 = 28;
/** Used by the guest only: what the request is for, and which sectors of which chunk it concerns. */
export const R_PURPOSE: u32 = 32;
export const R_CHUNK: u32 = 36;
export const R_SECTOR: u32 = 40;
export const R_SECTORS: u32 = 44;
export const R_ERROR: u32 = 48;

export const SLOT_FREE: u32 = 0;
/** The request waits for the host. From here on until DONE or ERROR, a write's buffer does not change. */
export const SLOT_QUEUED: u32 = 1;
export const SLOT_ISSUED: u32 = 2;
export const SLOT_DONE: u32 = 3;
export const SLOT_ERROR: u32 = 4;

export const OP_READ: u32 = 0;
export const OP_WRITE: u32 = 1;
export const OP_FLUSH: u32 = 2;
export const OP_TRIM: u32 = 3;
export const OP_ZERO: u32 = 4;

export const FOR_WORKLOAD: u32 = 0;
export const FOR_VERIFY: u32 = 1;
export const FOR_IMAGE: u32 = 2;

// The record of an error: the offsets of its fields.
export const ERROR_RECORD_BYTES: u32 = 64;
export const E_KIND: u32 = 0;
export const E_VBD: u32 = 4;
/**
 * u64 each: where the error is (the byte on the disk, or the address in memory), the two words that were expected, and
 * the two that were found.
 */
export const E_OFFSET: u32 = 8;
export const E_EXPECTED: u32 = 16;
export const E_FOUND: u32 = 32;

export const ERROR_READ: u32 = 1;
export const ERROR_VERIFY: u32 = 2;
export const ERROR_MEMORY: u32 = 3;
export const ERROR_IMAGE: u32 = 4;
export const ERROR_IO: u32 = 5;

/** A stamp names the disk to which it belongs. Stamps in memory have this number instead. */
export const MEMORY_VBD: u32 = 0xffff;
