import { availableParallelism } from "node:os";
import { defineConfig } from "vitest/config";
import { LEAVES_TO_GATE, notLeftToGate } from "./test/runner/allowed-skips.ts";
import { FileReport } from "./test/runner/file-report.ts";
import { LONG_TESTS } from "./test/runner/long-tests.ts";
import { LongestFirst } from "./test/runner/longest-first.ts";

/** `npm test` runs the first, `npm run test:all` all. A file that is named runs in whichever it belongs to. */
const PROJECTS = {
  quick: { include: ["test/**/*.test.ts"], exclude: LONG_TESTS },
  long: { include: LONG_TESTS },
};

export default defineConfig({
  test: {
    // Most of the time goes by in waiting for daemons: two workers leave two cores idle for half of it.
    maxWorkers: Math.max(4, availableParallelism() - 1),
    globalSetup: ["test/runner/bundle.ts"],
    sequence: { sequencer: LongestFirst },
    ...(process.env.SOJOURN_NO_SKIPS === "1" && { reporters: ["default", new FileReport()] }),
    ...(LEAVES_TO_GATE && { testNamePattern: notLeftToGate() }),
    projects: Object.entries(PROJECTS).map(([name, files]) => ({
      test: {
        name,
        ...files,
        // Real processes, sockets and disks on two shared cores: a test ends on an event, this only bounds a hang. A disk
        // may stand still for a minute. A wait within a test can say what it waited for, so it ends first.
        testTimeout: 400_000,
        hookTimeout: 400_000,
        expect: { poll: { timeout: 60_000, interval: name === "long" ? 200 : 50 } },
        setupFiles: ["test/runner/cpu-time.ts", "test/runner/last-words.ts"],
      },
    })),
  },
});
