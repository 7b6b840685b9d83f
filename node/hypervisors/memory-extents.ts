/**
 * Finds a guest's memory in its hypervisor's stream. A host keeps that memory when a VM leaves, and a returning VM then
 * sends only the pages that are not there (PROTOCOL.md §2.9). What a finder returns is only a hint: the pages are
 * compared by their digests, so a wrong hint costs time and never makes a wrong stream.
 */

/**
 * `length` bytes of the stream from `offset` on are the guest's memory at `address`. The addresses only have to be
 * different for different memory of the same guest.
 */
export type MemoryExtent = { offset: number; length: number; address: number };

export interface ExtentFinder {
  /**
   * Takes the next bytes of the stream, however they are cut. Returns the extents that begin in them. An extent may
   * reach beyond these bytes.
   */
  push(bytes: Uint8Array): MemoryExtent[];
}
