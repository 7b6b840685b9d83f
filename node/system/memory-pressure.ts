/** Keeps the daemon working in a dom0 that is short of memory, where it serves NBD devices of its own kernel. */

import { readFileSync, writeFileSync } from "node:fs";
import { quietly } from "../../protocol/errors.ts";
import { systemCalls } from "./libc.ts";

const OOM_FILE = "/proc/self/oom_score_adj";
/** Not -1000: the kernel must still be able to end a daemon that has taken all the memory itself. */
const OOM_ADJUSTMENT = -900;
const PR_SET_IO_FLUSHER = 57;

const calls = systemCalls((libc) => ({
  prctl: libc.func("int prctl(int, unsigned long, unsigned long, unsigned long, unsigned long)"),
}));

/**
 * Runs `start`, which starts a process at once. That process never waits for writeback when it allocates memory: the
 * writeback could be waiting for the process. The flag belongs to a thread, so only inheritance gives it to all of Node's
 * threads. The kernel's OOM killer chooses both processes last. Without CAP_SYS_RESOURCE this only runs `start`.
 */
export function asDiskServer<T>(start: () => T): T {
  quietly(() => {
    // Keep a value that the administrator has chosen with `OOMScoreAdjust`.
    if (Number(readFileSync(OOM_FILE, "latin1")) === 0) writeFileSync(OOM_FILE, `${OOM_ADJUSTMENT}`);
  });
  calls()?.prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0);
  try {
    return start();
  } finally {
    calls()?.prctl(PR_SET_IO_FLUSHER, 0, 0, 0, 0);
  }
}
