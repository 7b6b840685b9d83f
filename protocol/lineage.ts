/**
 * A VM that is restored in place of a lost or removed one is its successor (OWNERSHIP.md §15.10). It gets a new id, so
 * no host takes an old replica for a copy of it. The new id ends with the same 12 digits as the old one, so every host
 * and every backup folder can tell that both stand for one machine.
 */

const UUID = /^[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12}$/;
const LINEAGE_DIGITS = 12;

/** Returns the end of the id, which a restored VM shares with the VM that it replaces. */
export function lineageOf(id: string): string {
  return UUID.test(id) ? id.slice(-LINEAGE_DIGITS) : id;
}

export function isSameLineage(one: string, other: string): boolean {
  return lineageOf(one) === lineageOf(other);
}

export function successorId(predecessor: string, randomUuid: string): string {
  return UUID.test(predecessor) ? randomUuid.slice(0, -LINEAGE_DIGITS) + lineageOf(predecessor) : randomUuid;
}
