/**
 * Finds a guest's memory in its hypervisor's stream. A host keeps that memory when a VM leaves, and a returning VM then
 * sends only the pages that are not there (PROTOCOL.md §2.9). What a finder returns is only a hint: the pages are
 * compared by their tags, so a wrong hint costs time and never makes a wrong stream.
 */

/**
 * `length` bytes at `offset` in the stream hold the guest's memory at `address`. Addresses need not be real, only
 * unique within one guest.
 */
export type MemoryExtent = { offset: number; length: number; address: number };

export interface ExtentFinder {
  /**
   * Takes the next chunk of the stream, of any size. Returns the extents that begin in this chunk. An extent may
   * continue beyond it.
   */
  push(bytes: Uint8Array): MemoryExtent[];
}
