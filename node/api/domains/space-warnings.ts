/**
 * Makes the warnings of `show` about nearly full disks: the one with the journal, and those with the VM's virtual
 * disks.
 */

import { shortagesOf } from "../../../storage/files/space-left.ts";
import { hostPaths } from "../../config/host-paths.ts";
import { describeShortage } from "../../system/space-words.ts";

export async function spaceWarnings(
  dataDir: string,
  vbds: readonly { path: string }[],
): Promise<{ warnings?: readonly string[] }> {
  const { metadata: journal } = hostPaths(dataDir);
  const found = await shortagesOf({ journal, vbds: vbds.map(({ path }) => path) });
  if (found.length === 0) return {};
  return {
    warnings: found.map((shortage) => {
      const { found, costs, remedy } = describeShortage(shortage);
      return `${found}; ${costs}; ${remedy}`;
    }),
  };
}
