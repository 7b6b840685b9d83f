/**
 * Marks every block that is written to a device of interest, in the kernel, as the request is passed on to what that device
 * lies on:
 *
 *     sojourn_devices   slot ─▶ the number of the device that has it
 *     sojourn_writes    slot ─▶ its bitmap of 4 KiB blocks, in chunks of 4096 octets
 *
 * So it runs once for a request, and not at all for one to a disk that lies on nothing. Partitions and the device mapper's
 * `linear` tables tell of every request that they pass on; its other tables do not. Most requests of a host are still of no
 * interest: a device's slot is a part of its number, and both maps are arrays, which the kernel looks up without a call.
 *
 * Marks are never cleared: a bitmap begins empty and is read, as often as one likes, until it is thrown away. That is
 * why a mark before the write suffices. Whoever clears while the guest writes needs a second mark when the request has
 * ended, for a write that is marked before the clearing may land after it.
 *
 * Discards and write-zeroes count as writes. Field offsets are the running kernel's (CO-RE), from 5.17 on.
 * Compiled by `npm run tracker`, which writes `../tracker-program.ts`.
 */

#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>

typedef __u32 u32;
typedef __u64 u64;

#define SECTOR_BYTES 512
#define SECTORS_PER_BLOCK 8
#define CHUNK_BYTES 4096
#define BLOCKS_PER_CHUNK (CHUNK_BYTES * 8)
#define BLOCKS_PER_WORD 64
#define WORDS_PER_CHUNK (BLOCKS_PER_CHUNK / BLOCKS_PER_WORD)
#define SLOTS 4096

/** Odd operations move data to the device: WRITE, DISCARD, SECURE_ERASE, ZONE_APPEND, WRITE_ZEROES. */
#define REQ_OP_IS_WRITE 1

struct bvec_iter {
  u32 bi_size;
} __attribute__((preserve_access_index));

struct bio {
  u32 bi_opf;
  struct bvec_iter bi_iter;
} __attribute__((preserve_access_index));

struct bitmap {
  __uint(type, BPF_MAP_TYPE_ARRAY);
  __uint(key_size, sizeof(u32));
  __uint(value_size, CHUNK_BYTES);
  __uint(max_entries, 1);
  /** Each device has as many chunks as it needs. */
  __uint(map_flags, BPF_F_INNER_MAP);
};

struct {
  __uint(type, BPF_MAP_TYPE_ARRAY);
  __uint(key_size, sizeof(u32));
  __uint(value_size, sizeof(u32));
  __uint(max_entries, SLOTS);
} sojourn_devices SEC(".maps");

struct {
  __uint(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
  __uint(key_size, sizeof(u32));
  __uint(value_size, sizeof(u32));
  __uint(max_entries, SLOTS);
  __array(values, struct bitmap);
} sojourn_writes SEC(".maps");

/** From the first block to the last, both of them included. */
struct written {
  void *bitmap;
  u64 first;
  u64 last;
};

static long mark_word(u32 index, struct written *written) {
  u64 word = written->first / BLOCKS_PER_WORD + index;
  u64 bits = ~0ULL;
  if (index == 0) bits <<= written->first % BLOCKS_PER_WORD;
  if (word == written->last / BLOCKS_PER_WORD)
    bits &= ~0ULL >> (BLOCKS_PER_WORD - 1 - written->last % BLOCKS_PER_WORD);
  u32 chunk = word / WORDS_PER_CHUNK;
  u64 *words = bpf_map_lookup_elem(written->bitmap, &chunk);
  if (!words) return 1;
  u64 *at = words + word % WORDS_PER_CHUNK;
  // Most writes hit blocks that were written before: then nobody's cache line need be taken away.
  if ((*(volatile u64 *)at & bits) != bits) __sync_fetch_and_or(at, bits);
  return 0;
}

/** `ctx`: the request as it goes on, the device that passes it on, and at which of that device's sectors it begins. */
SEC("tp_btf/block_bio_remap")
int sojourn_remap(u64 *ctx) {
  u32 device = ctx[1];
  u32 slot = device % SLOTS;
  u32 *its = bpf_map_lookup_elem(&sojourn_devices, &slot);
  if (!its || *its != device) return 0;
  struct bio *bio = (struct bio *)ctx[0];
  u32 bytes = bio->bi_iter.bi_size;
  if (!(bio->bi_opf & REQ_OP_IS_WRITE) || !bytes) return 0;
  void *bitmap = bpf_map_lookup_elem(&sojourn_writes, &slot);
  if (!bitmap) return 0;
  struct written written = {
    .bitmap = bitmap,
    .first = ctx[2] / SECTORS_PER_BLOCK,
    .last = (ctx[2] + (bytes - 1) / SECTOR_BYTES) / SECTORS_PER_BLOCK,
  };
  u32 words = written.last / BLOCKS_PER_WORD - written.first / BLOCKS_PER_WORD + 1;
  if (words == 1) mark_word(0, &written);
  else bpf_loop(words, mark_word, &written, 0);
  return 0;
}

char LICENSE[] SEC("license") = "Dual BSD/GPL";
