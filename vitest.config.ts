import { availableParallelism } from "node:os";
import { defineConfig } from "vitest/config";
import { FileReport } from "./test/runner/file-report.ts";
import { LongestFirst } from "./test/runner/longest-first.ts";
import { projects } from "./test/runner/projects.ts";

export default defineConfig({
  test: {
    // Three workers keep two cores busy. More take longer: daemons, guests and polls use CPU time while they wait for a core.
    maxWorkers: Math.max(3, availableParallelism() - 1),
    globalSetup: ["test/runner/bundle.ts"],
    sequence: { sequencer: LongestFirst },
    ...(process.env.SOJOURN_NO_SKIPS === "1" && { reporters: ["default", new FileReport()] }),
    projects: projects().map((project) => ({
      test: {
        ...project,
        // Real processes, sockets and disks on two shared cores: a test ends on an event, this only bounds a hang. A disk
        // may stand still for a minute. A wait within a test can say what it waited for, so it ends first.
        testTimeout: 400_000,
        hookTimeout: 400_000,
        expect: { poll: { timeout: 60_000, interval: project.name.startsWith("long") ? 400 : 50 } },
        setupFiles: [
          "test/runner/cpu-time.ts",
          "test/runner/daemon-starts.ts",
          "test/runner/last-words.ts",
          ...(project.isolate ? [] : ["test/runner/shared-process.ts"]),
        ],
      },
    })),
  },
});
