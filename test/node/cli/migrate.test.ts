import { once } from "node:events";
import { text } from "node:stream/consumers";
import { describe, expect, test } from "vitest";
import type { ApiHandlers } from "../../../node/contract/api.ts";
import { ApiError, controlError } from "../../../node/errors/control-errors.ts";
import { hopReport, progress } from "../api/samples.ts";
import { startTestDaemon } from "../api/test-daemon.ts";
import { runSojourn, spawnSojourn } from "./run-sojourn.ts";

describe("with `sojourn migrate`", () => {
  const migrate: ApiHandlers["migrate"] = (_, { emit }) => {
    emit(progress);
    emit({ ...progress, sentBytes: 50 << 20, connected: false });
    emit({ ...progress, sentBytes: 99 << 20, connected: false });
    emit({ ...progress, sentBytes: 100 << 20, phase: "post-copy", memoryBytes: 64 << 20 });
    return hopReport;
  };

  test("`migrate` prints each change of phase or link on stderr, and the final report on stdout", async () => {
    await using daemon = await startTestDaemon({ migrate });
    const { code, stdout, stderr } = await runSojourn(["migrate", "web", "beta"], daemon);
    expect(code).toBe(0);
    expect(stderr).toMatchInlineSnapshot(`
      "web to beta: pre-copy 25%, disk 25MiB of 100MiB, 50MiB/s, dirty 1MiB/s, ETA 1.5 s
      web to beta: pre-copy 50%, disk 50MiB of 100MiB, link down, waiting for the peer
      web to beta: post-copy 100%, disk 100MiB of 100MiB, memory 64MiB, 50MiB/s, dirty 1MiB/s, ETA 1.5 s
      "
    `);
    expect(stdout).toMatchInlineSnapshot(`
      "web moved from alpha to beta: generation 2
        sync method  bitmaps: beta holds generation 1
        disk         12MiB sent with 30MiB of content for 3072 changed blocks in 3 iterations, 17 blocks sent again
        memory       64MiB sent
        post-copy    80 sent, 3 requested, 1 overwritten by the guest
        downtime     38 ms
        disruption   120 ms from the pause until the last block had arrived
        total        2.4 s
      "
    `);
  });

  test("`migrate --json` prints its report and nothing else", async () => {
    await using daemon = await startTestDaemon({ migrate });
    const { code, stdout, stderr } = await runSojourn(["migrate", "web", "beta", "--json"], daemon);
    expect({ code, stderr }).toEqual({ code: 0, stderr: "" });
    expect(JSON.parse(stdout)).toEqual(hopReport);
  });

  test("`migrate` sends its options to the daemon, and accepts `--live` without effect", async () => {
    const seen: unknown[] = [];
    await using daemon = await startTestDaemon({
      migrate: (params) => {
        seen.push(params);
        return hopReport;
      },
    });
    await runSojourn(["migrate", "--live", "web", "beta", "--iterations", "5"], daemon);
    await runSojourn(["migrate", "web", "beta", "--within", "2h"], daemon);
    await runSojourn(["migrate", "web", "beta"], daemon);
    expect(seen).toEqual([
      { domain: "web", to: "beta", options: { iterationsMax: 5 }, anywhere: true },
      { domain: "web", to: "beta", options: { withinSeconds: 7200 }, anywhere: true },
      { domain: "web", to: "beta", options: {}, anywhere: true },
    ]);
  });

  test("`migrate` sends the options for a busy guest, and says how it was slowed and if its limit was exceeded", async () => {
    const seen: unknown[] = [];
    await using daemon = await startTestDaemon({
      migrate: ({ options }, { emit }) => {
        seen.push(options);
        const memoryPass = { number: 5, leftBytes: 19 << 20, pauseMs: 8_040, cpuShare: 0.02 };
        emit({ ...progress, phase: "memory-copy", memoryPass });
        return { ...hopReport, slowed: { cpuShare: 0.005, durationMs: 80_000 }, downtimeMaxMs: 30 };
      },
    });
    const options = ["--max-downtime", "30ms", "--if-busy", "Slow, restart"];
    const { stdout, stderr } = await runSojourn(["migrate", "web", "beta", ...options], daemon);
    expect(seen).toEqual([{ downtimeMaxMs: 30, ifBusy: ["slow", "restart"] }]);
    expect(stderr).toContain("memory pass 5, 19MiB left, pause would be 8 s, guest slowed to 2 %");
    expect(stdout).toContain("slowed for 1 min 20 s, at last to 0.5 % of its CPU time");
    expect(stdout).toContain("38 ms, more than the limit of 30 ms");
  });

  test("`migrate` prints the warnings from the boot of a restarted guest", async () => {
    await using daemon = await startTestDaemon({
      migrate: () => ({ ...hopReport, wasRestarted: true, bootNotes: ["failover is not on again"] }),
    });
    const { stdout } = await runSojourn(["migrate", "web", "beta", "--if-busy", "restart"], daemon);
    expect(stdout).toContain("because it wrote too much memory; failover is not on again");
  });

  test.each([
    [["--if-busy", "stay,slow"], "stay excludes slow and restart"],
    [["--max-downtime", "500"], "such as 500ms"],
  ])("`migrate %s` is refused with the reason", async (options, reason) => {
    await using daemon = await startTestDaemon({
      migrate: () => {
        throw controlError({ code: "CONTROL_BAD_PARAMS", method: "migrate", reason: "Unrecognized key" });
      },
    });
    const { code, stderr } = await runSojourn(["migrate", "web", "beta", ...options], daemon);
    expect({ code, stderr }).toEqual({ code: 2, stderr: expect.stringContaining(reason) });
  });

  test("`migrate --bandwidth` takes limits by the hour, and `bandwidth` changes them during the migration", async () => {
    const seen: unknown[] = [];
    const name = { domain: "id-1", name: "web", migration: "m-1" };
    await using daemon = await startTestDaemon({
      migrate: ({ options }) => {
        seen.push(options);
        return hopReport;
      },
      bandwidth: ({ bandwidth }) => {
        seen.push(bandwidth);
        return name;
      },
    });
    for (const limit of ["2MiB/s", "5MiB@8-18,50MiB"])
      await runSojourn(["migrate", "web", "beta", "--bandwidth", limit], daemon);
    const { stdout } = await runSojourn(["bandwidth", "web", "5MiB@22-6, 50MiB"], daemon);
    expect(stdout).toBe("the migration of web may send 5MiB/s from 22:00 to 6:00, otherwise 50MiB/s\n");
    await runSojourn(["bandwidth", "web", "unlimited"], daemon);
    const rest = { bytesPerSecond: 50 << 20 };
    expect(seen).toEqual([
      { bandwidth: [{ bytesPerSecond: 2 << 20 }] },
      { bandwidth: [{ bytesPerSecond: 5 << 20, hours: { from: 8, to: 18 } }, rest] },
      [{ bytesPerSecond: 5 << 20, hours: { from: 22, to: 6 } }, rest],
      [],
    ]);
  });

  test.each([1, 3, 4])(
    "`migrate` exits with the daemon's exit code %i, and prints the error with its remedy",
    async (exitCode) => {
      await using daemon = await startTestDaemon({
        migrate: () =>
          Promise.reject(
            new ApiError({ code: "NODE_TEST", message: "it went wrong", remedy: "run recover", exitCode }),
          ),
      });
      expect(await runSojourn(["migrate", "web", "beta"], daemon)).toEqual({
        code: exitCode,
        stdout: "",
        stderr: "sojourn: it went wrong (NODE_TEST)\n  remedy: run recover\n",
      });
    },
  );

  test("`migrate` exits with 4, for an unknown outcome, if the daemon goes away", async () => {
    const entered = Promise.withResolvers<void>();
    await using daemon = await startTestDaemon({
      migrate: () => {
        entered.resolve();
        return new Promise(() => undefined);
      },
    });
    const run = runSojourn(["migrate", "web", "beta"], daemon);
    await entered.promise;
    await daemon.server.stop();
    const { code, stderr } = await run;
    expect(code).toBe(4);
    expect(stderr).toContain("journal");
  });

  test("`migrate` ends with Ctrl-C while its migration goes on, and prints how to cancel that", async () => {
    const calls: string[] = [];
    const gone = Promise.withResolvers<void>();
    await using daemon = await startTestDaemon({
      migrate: (_, { emit, signal }) => {
        signal.addEventListener("abort", () => gone.resolve());
        emit(progress);
        return new Promise(() => undefined);
      },
      cancel: ({ domain }) => {
        calls.push(domain);
        return { domain, name: domain, migration: "", hostName: "alpha" };
      },
    });
    const child = spawnSojourn(["migrate", "web", "beta"], daemon);
    const closed = once(child, "close");
    const [first] = (await once(child.stderr, "data")) as [Buffer];
    expect(first.toString()).toMatch(/^web to beta: pre-copy/);
    child.kill("SIGINT");
    const rest = await text(child.stderr);
    expect(await closed).toEqual([130, null]);
    expect(rest).toContain("detached: the migration of web to beta goes on");
    expect(rest).toContain("sojourn cancel web");
    await gone.promise;
    expect(calls).toEqual([]);
  });

  test("`migrate --detach` returns once the migration is under way", async () => {
    await using daemon = await startTestDaemon({
      migrate: (_, { emit }) => {
        emit(progress);
        return new Promise(() => undefined);
      },
    });
    const { code, stderr } = await runSojourn(["migrate", "web", "beta", "--detach"], daemon);
    expect(code).toBe(0);
    expect(stderr).toContain("goes on");
  });
});
