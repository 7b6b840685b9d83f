/** Writes the warning about a nearly full file system: its path, what will happen, and what the user can do. */

import { toType } from "../../protocol/command-text.ts";
import type { Shortage } from "../../storage/files/space-left.ts";
import { formatSize } from "./sizes.ts";

export function describeShortage({ path, freeBytes, growthBytes }: Shortage): {
  found: string;
  costs: string;
  remedy: string;
} {
  const found = `the file system of ${path} has ${formatSize(freeBytes)} left`;
  const remedy = `make room there: ${toType`df -h ${path}`} shows how much is left`;
  if (growthBytes === undefined) {
    return { found, costs: "when it is full, VMs can be neither changed nor migrated", remedy };
  }
  const costs = `its thin disks may take ${formatSize(growthBytes)} more: when it is full, their guests' writes wait`;
  return { found, costs, remedy };
}
