/** Counts the daemons that each test file starts. `file-report.ts` prints the numbers, and has their limit. */

import { afterAll } from "vitest";
import { daemonStarts } from "../../testnet/harness/daemon-starts.ts";

declare module "vitest" {
  interface TaskMeta {
    daemonStarts?: number;
  }
}

const before = daemonStarts.count;

// biome-ignore lint/correctness/noEmptyPattern: vitest demands this pattern for the first parameter.
afterAll(({}, file) => {
  file.meta.daemonStarts = daemonStarts.count - before;
});
