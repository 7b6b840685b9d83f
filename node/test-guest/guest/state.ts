// The functions that read and write the guest's state, which lies at fixed places of its memory. There must be no
// global variable that changes, because a migration carries only the memory.

import * as L from "../layout";

// @ts-ignore: decorator
@inline export function get(offset: usize): u32 { return load<u32>(offset); }
// @ts-ignore: decorator
@inline export function set(offset: usize, value: u32): void { store<u32>(offset, value); }
// @ts-ignore: decorator
@inline export function get64(offset: usize): u64 { return load<u64>(offset); }
// @ts-ignore: decorator
@inline export function set64(offset: usize, value: u64): void { store<u64>(offset, value); }
// @ts-ignore: decorator
@inline export function count(offset: usize, by: u64 = 1): void { store<u64>(offset, load<u64>(offset) + by); }

// @ts-ignore: decorator
@inline export function vbdAt(vbd: u32): usize { return L.VBD_RECORDS + vbd * L.VBD_RECORD_BYTES; }
// @ts-ignore: decorator
@inline export function slotAt(slot: u32): usize { return L.RING + slot * L.SLOT_BYTES; }

/**
 * Marks pages as changed in the dirty log, which the host reads. Call this for every write above ALWAYS_DIRTY_BYTES.
 */
export function dirty(address: usize, length: u32): void {
  const last = (address + length - 1) >>> 12;
  for (let page = address >>> 12; page <= last; page++) store<u8>((L.DIRTY_LOG as usize) + page, 1);
}

/** Returns a random number, by the algorithm xorshift64*. Its state is one word of the guest's memory. */
export function random(): u32 {
  let x = get64(L.S_RANDOM);
  x ^= x >> 12;
  x ^= x << 25;
  x ^= x >> 27;
  set64(L.S_RANDOM, x);
  return ((x * 0x2545f4914f6cdd1d) >> 32) as u32;
}

/** Returns a random number below `bound`. All numbers are equally likely. */
export function randomBelow(bound: u32): u32 {
  return (((random() as u64) * (bound as u64)) >> 32) as u32;
}

/**
 * Returns a random number below `bound`. Small numbers are more likely: the number r has a weight of about 1/r, as
 * Zipf's law has it.
 */
export function randomSkewed(bound: u32): u32 {
  if (bound < 2) return 0;
  const bits = 32 - clz<u32>(bound);
  const low = ((1 as u32) << randomBelow(bits)) as u32;
  const rank = low - 1 + randomBelow(low);
  return rank < bound ? rank : randomBelow(bound);
}

/**
 * Returns the place of a disk block or a memory page that the guest uses, given its rank: rank 0 is used most often.
 * Neighbouring ranks have places far apart, so that often used blocks are not neighbours. No two ranks below `bound`
 * have the same place.
 */
export function scatter(rank: u32, bound: u32): u32 {
  return (((rank as u64) * 2654435761 + 12345) % (bound as u64)) as u32;
}

export function recordError(kind: u32, vbd: u32, offset: u64, e0: u64, e1: u64, f0: u64, f1: u64): void {
  const index = get64(L.C_ERRORS);
  count(L.C_ERRORS);
  if (index >= L.ERRORS_MAX) return;
  const record = L.ERROR_RECORDS + (index as u32) * L.ERROR_RECORD_BYTES;
  set(record + L.E_KIND, kind);
  set(record + L.E_VBD, vbd);
  set64(record + L.E_OFFSET, offset);
  set64(record + L.E_EXPECTED, e0);
  set64(record + L.E_EXPECTED + 8, e1);
  set64(record + L.E_FOUND, f0);
  set64(record + L.E_FOUND + 8, f1);
}

/**
 * Adds the operations that the guest may do for `elapsedMicros` at `rate` per second. After a pause, it may make up
 * for at most a fifth of a second.
 */
export function earn(tokens: usize, rate: u32, elapsedMicros: u32): void {
  const burst = ((rate / 5) as u64) + 1;
  const have = get64(tokens) + (rate as u64) * (elapsedMicros as u64);
  set64(tokens, min<u64>(have, burst * 1000000));
}

/** True if one more operation may be done now. Counts it as done. */
export function spend(tokens: usize, rate: u32): bool {
  if (rate == L.UNLIMITED) return true;
  const have = get64(tokens);
  if (have < 1000000) return false;
  set64(tokens, have - 1000000);
  return true;
}

/** Returns the microseconds until the next operation may be done; 0 if it may be done now. */
export function untilNext(tokens: usize, rate: u32): u32 {
  if (rate == 0) return L.UNLIMITED;
  if (rate == L.UNLIMITED) return 0;
  const have = get64(tokens);
  if (have >= 1000000) return 0;
  return ((1000000 - have) / (rate as u64) + 1) as u32;
}
