/**
 * Fails a test file that leaves its shared process changed. Otherwise another file would fail, and only in the runs in which
 * it follows on the same worker.
 */

import { afterAll, expect, vi } from "vitest";
import { spawner } from "../../node/system/child-process.ts";
import { hasHome } from "../../storage/files/disk-threads.ts";

const VARIABLES = /^(SOJOURN_.*|XDG_.*|PATH|HOME|TMPDIR|TZ)$/;

function state(): object {
  return {
    hasHome: hasHome(),
    hasSpawner: spawner !== undefined,
    hasFakeTimers: vi.isFakeTimers(),
    folder: process.cwd(),
    user: process.geteuid?.(),
    variables: Object.fromEntries(Object.entries(process.env).filter(([name]) => VARIABLES.test(name))),
  };
}

const before = state();

afterAll(() => {
  expect(state(), "this file needs its own process: see test/runner/projects.ts").toEqual(before);
});
