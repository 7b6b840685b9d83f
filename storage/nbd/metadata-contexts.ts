/**
 * Metadata contexts. This is NBD's name for properties of an export that a client can query, range by range.
 *
 * `base:allocation` says which ranges are holes, and which read as zero, as told by the store. `x-sojourn:generation/N`
 * says which blocks were written since generation N (the VM's time on one host): flag bit 0 is set for their ranges.
 * The code that knows in which generation which blocks were written provides this context.
 */
import type { Extent } from "../blocks/block-store.ts";
import { EXTENTS_MAX, NBD_STATE_HOLE, NBD_STATE_ZERO } from "./constants.ts";

export const BASE_ALLOCATION = "base:allocation";
/**
 * The context of a backup's exports. Flag bit 0 is set for the ranges that may have changed since an earlier recovery
 * point.
 */
export const CHANGED_CONTEXT = "x-sojourn:changed";
/**
 * Another context of a backup's exports. The flags of a block that was read, and is damaged, are the checksum that it
 * should have. All others have 0.
 */
export const DAMAGED_CONTEXT = "x-sojourn:damaged";

/** Returns the name of the metadata context that reports which blocks were written since `generation`. */
export function generationContextName(generation: number): string {
  return `x-sojourn:generation/${generation}`;
}

/**
 * Part of a range, with its flags. Parts follow each other without gaps, and the metadata context defines what the
 * flags mean.
 */
export type StatusExtent = { readonly length: number; readonly flags: number };

export interface MetadataContext {
  readonly name: string;
  /** Yields the parts of a range, in order from its start. The caller stops when the reply is full. */
  extentsOf(offset: number, length: number): Iterable<StatusExtent>;
}

/**
 * Whether a client's query finds the metadata context `name`. A query is an exact name, a namespace ("x-sojourn:"), a
 * prefix that ends at a separator ("x-sojourn:generation/"), or empty for all names.
 */
export function listQueryMatches(query: string, name: string): boolean {
  if (query === "" || query === name) return true;
  return (query.endsWith(":") || query.endsWith("/")) && name.startsWith(query);
}

/**
 * Converts what the store says about allocation to extents of `base:allocation`. If the store cannot tell, everything
 * counts as data.
 */
export function allocationExtents(extents: readonly Extent[] | undefined, length: number): StatusExtent[] {
  if (extents === undefined) return [{ length, flags: 0 }];
  return extents.map((extent) => ({
    length: extent.length,
    flags: (extent.hole ? NBD_STATE_HOLE : 0) | (extent.zero ? NBD_STATE_ZERO : 0),
  }));
}

/**
 * Prepares extents for the wire: merges neighbours with equal flags, cuts at the end of the range, and drops empty
 * ones. At least one extent is left, because the specification requires that a reply makes progress.
 */
export function boundedExtents(
  extents: Iterable<StatusExtent>,
  { length, extentsMax = EXTENTS_MAX }: { length: number; extentsMax?: number },
): StatusExtent[] {
  const bounded: { length: number; flags: number }[] = [];
  let left = length;
  for (const extent of extents) {
    const taken = Math.min(extent.length, left);
    if (taken <= 0) continue;
    const last = bounded[bounded.length - 1];
    if (last !== undefined && last.flags === extent.flags) last.length += taken;
    else if (bounded.length === extentsMax) break;
    else bounded.push({ length: taken, flags: extent.flags });
    left -= taken;
    if (left === 0) break;
  }
  if (bounded.length === 0) bounded.push({ length, flags: 0 });
  return bounded;
}
